"""What our ends of connections have in common, whatever is spoken: event loops, sockets, names, slow readers."""
