"""TLS, certificates, users and rights."""
