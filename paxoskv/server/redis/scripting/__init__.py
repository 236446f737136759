"""A Lua 5.1 sandbox with Redis' scripting API. Only the worker process in `server.redis.atomic` imports it."""
