"""The HTTP API (docs/guides/http.md): a front end like the Redis one, which runs on a node or in a gateway.

`connection` admits a request, `schema` lists the routes and their parameters, `request` reads those, and `routes`
turns them into operations for the host. `services` is the interface for the requests that are not one operation.
Imported only with `--listen-api`, because aiohttp is slow to load.
"""
