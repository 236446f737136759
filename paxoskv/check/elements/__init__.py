"""Checks queues and sets whose elements are distinct, so that a result identifies the call that put it there."""
