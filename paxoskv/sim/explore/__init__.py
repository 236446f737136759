"""The model checker: visits every interleaving of a few operations on the production engines."""
