"""Reports. `content` and `verdict` decide what a report says, and the other modules format it."""
