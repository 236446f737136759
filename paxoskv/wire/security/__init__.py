"""TLS, certificates, password hashes and the user table, shared by the server and the commands."""
