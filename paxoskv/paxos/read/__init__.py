"""Quorum reads, read repair and scans."""
