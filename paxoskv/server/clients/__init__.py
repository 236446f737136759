"""The client port, native connections, and the checks that admit or delay a request."""
