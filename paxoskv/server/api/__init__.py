"""The HTTP API (docs/guides/http.md): a front end on the dispatcher, like the native and Redis protocols.

`connection` admits a request, `schema` lists the routes and their parameters, `request` reads those, and `routes`
turns them into operations. Imported only with `--listen-api`, because aiohttp is slow to load.
"""
