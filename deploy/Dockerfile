# The perdure image. Build it with: docker build -f deploy/Dockerfile -t perdure .
FROM python:3.13-slim AS build
WORKDIR /source
COPY . .
ENV PIP_CONSTRAINT=/source/constraints.txt PIP_BUILD_CONSTRAINT=/source/constraints.txt
RUN pip wheel --no-cache-dir --wheel-dir /wheels ".[server,cloud,kafka,lambda,msk,postgres,s3,sql,traces]" dumb-init

FROM python:3.13-slim
# Run the program once to compile the standard library to bytecode. The unprivileged user below can't write the cache,
# so every start would otherwise be slower.
RUN --mount=type=bind,from=build,source=/wheels,target=/wheels \
    pip install --no-cache-dir --no-index --find-links=/wheels "perdure[server,cloud,kafka,lambda,msk,postgres,s3,sql,traces]" dumb-init \
    && perdure server --help > /dev/null \
    && useradd --uid 10001 --home-dir /var/lib/perdure --create-home --skel /dev/null perdure
USER 10001
WORKDIR /var/lib/perdure
VOLUME /var/lib/perdure
ENV PERDURE_BASE_DIR=/var/lib/perdure PERDURE_BIND_IP=* PERDURE_LOG_FORMAT=json _PERDURE_IMAGE=1
# Ports: ingress, admin, health and metrics, other nodes, metadata members.
EXPOSE 8080 9070 5122 5123 5124
# Startup can take minutes, because a cluster node waits for its peers and replays its log. The health check probes the
# ingress and the admin port (which opens later), and verifies that the node's workers are connected. A rolling update
# therefore stops at a node whose program fails to start. The check ignores HTTP_PROXY.
HEALTHCHECK --interval=10s --start-period=5m --retries=3 \
    CMD ["python", "-c", "import os; from http.client import HTTPConnection as C; ask = lambda *at: (c := C('localhost', at[0], timeout=3), c.request('GET', at[1]), c.getresponse().status)[2]; raise SystemExit(not ask(int(os.getenv('PORT') or 8080), '/restate/health') == ask(9070, '/health') == ask(5122, '/ready') == 200)"]
# Process 1 inherits orphans, such as the helpers that a step's tools leave behind, and has to reap them.
ENTRYPOINT ["dumb-init", "--single-child", "--", "perdure"]
CMD ["server"]
