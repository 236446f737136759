"""The release test of self-repair: real clusters under load, whose files are damaged at random places."""
