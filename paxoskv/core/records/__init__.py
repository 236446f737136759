"""The record cache and the background work on records that both engines share."""
