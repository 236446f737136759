# Build from the repository root: docker build -f deploy/Dockerfile -t paxoskv:0.4.0 .
FROM python:3.13-slim AS build
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev make
WORKDIR /src
COPY Makefile pyproject.toml setup.py README.md LICENSE ./
COPY paxoskv paxoskv
RUN make wheel
RUN python3 -m venv /opt/paxoskv && /opt/paxoskv/bin/pip install dist/paxoskv-*.whl

# The wheel needs the Python that built it, but no compiler.
FROM python:3.13-slim
RUN useradd --uid 10001 --user-group --create-home --home-dir /var/lib/paxoskv paxoskv
COPY --from=build /opt/paxoskv /opt/paxoskv
ENV PATH=/opt/paxoskv/bin:$PATH
ENV PAXOSKV_DATA=/var/lib/paxoskv/data
ENV PAXOSKV_LISTEN_CLIENT=0.0.0.0:7401
ENV PAXOSKV_LISTEN_PEER=0.0.0.0:7501
ENV PAXOSKV_LISTEN_HTTP=0.0.0.0:7601
ENV PAXOSKV_GATEWAY_LISTEN_HTTP=0.0.0.0:7601
ENV PAXOSKV_ENDPOINTS=127.0.0.1:7401
USER 10001:10001
VOLUME /var/lib/paxoskv
EXPOSE 7401 7501 7601
# A gateway has no /readyz/node, so it is asked for /readyz.
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s \
    CMD ["python", "-c", "from http.client import HTTPConnection; \
get = lambda path: (http := HTTPConnection('127.0.0.1:7601')).request('GET', path) or http.getresponse().status; \
status = get('/readyz/node'); \
raise SystemExit((get('/readyz') if status == 404 else status) != 200)"]
ENTRYPOINT ["paxoskv"]
CMD ["serve"]
