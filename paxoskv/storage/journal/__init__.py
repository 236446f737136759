"""The journal: an append-only file that makes each vote durable before its reply is sent."""
