# Build from the repository root: docker build -f deploy/Dockerfile -t paxoskv:0.7.0 .
FROM python:3.15-slim AS build
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev make
WORKDIR /src
COPY Makefile pyproject.toml setup.py README.md LICENSE ./
COPY paxoskv paxoskv
RUN make wheel
RUN python3 -m venv /opt/paxoskv && /opt/paxoskv/bin/pip install dist/paxoskv-*.whl

# The wheel needs the Python that built it, but no compiler.
FROM python:3.15-slim
RUN useradd --uid 10001 --user-group --create-home --home-dir /var/lib/paxoskv paxoskv
COPY --from=build /opt/paxoskv /opt/paxoskv
COPY deploy/paxoskv-container.sh /opt/paxoskv/wrapper/paxoskv
ENV PATH=/opt/paxoskv/wrapper:/opt/paxoskv/bin:$PATH
ENV PAXOSKV_DATA=/var/lib/paxoskv/data
# [::] is every IPv4 and IPv6 address, or every IPv4 address if the kernel has no IPv6.
ENV PAXOSKV_LISTEN_CLIENT=[::]:7401
ENV PAXOSKV_LISTEN_PEER=[::]:7501
ENV PAXOSKV_LISTEN_HTTP=[::]:7601
ENV PAXOSKV_GATEWAY_LISTEN_HTTP=[::]:7601
ENV PAXOSKV_ENDPOINTS=127.0.0.1:7401
USER 10001:10001
# Commands such as `paxoskv backup FILE` write here, where they cannot fill the node's volume.
WORKDIR /tmp
VOLUME /var/lib/paxoskv
EXPOSE 7401 7501 7601
# A gateway has no /readyz/node, so it is asked for /readyz. With --http-tls, the port answers plain HTTP with 400. The
# check then uses HTTPS, without verifying the certificate, which need not name the loopback address.
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s \
    CMD ["python", "-c", "import http.client, ssl; \
plain = http.client.HTTPConnection('127.0.0.1:7601'); \
secure = http.client.HTTPSConnection('127.0.0.1:7601', context=ssl._create_unverified_context()); \
get = lambda port, path: port.close() or port.request('GET', path) or port.getresponse().status; \
port = secure if get(plain, '/livez') == 400 else plain; \
status = get(port, '/readyz/node'); \
raise SystemExit((get(port, '/readyz') if status == 404 else status) != 200)"]
ENTRYPOINT ["paxoskv"]
CMD ["serve"]
