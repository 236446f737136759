"""Reports. `content`, `verdict` and `conclusion` decide what a report says, and the other modules format it."""
