"""A Lua 5.1 sandbox with Redis' scripting API. Only the worker process in `redis.atomic` imports it."""
