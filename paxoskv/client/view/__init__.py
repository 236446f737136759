"""Views: a client seen through a key prefix and a codec. They only translate arguments and results."""
