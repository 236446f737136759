"""The HTTP API (docs/guides/http.md): a front end like the Redis one, which runs on a node or in a gateway.

`connection` admits a request, `schema` lists the routes and their parameters, `request` reads those, and `routes`
turns them into operations for the `host`. `on_node` starts the API on a node. Imported only with `--listen-api`,
because aiohttp is slow to load.
"""
