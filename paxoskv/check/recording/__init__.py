"""Records a history in a user's test, and asserts that it is linearizable."""
