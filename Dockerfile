# The image of a kvstore member. The multi-stage build keeps compilers and caches out of it.
FROM python:3.11-slim AS build
# python3-dev is needed for base images that use Debian's Python.
RUN apt-get update -q \
 && apt-get install -y -q --no-install-recommends gcc libc6-dev python3-dev
WORKDIR /src
COPY requirements-run.lock ./
RUN python3 -m venv /opt/kvstore \
 && /opt/kvstore/bin/pip install --no-cache-dir -q -r requirements-run.lock
COPY pyproject.toml setup.py requirements-build.lock README.md LICENSE ./
COPY scripts/build_backend.py scripts/
COPY raft raft
COPY kvstore kvstore
RUN KVSTORE_COMPILE=1 /opt/kvstore/bin/pip install --no-cache-dir -q --no-deps . \
 && /opt/kvstore/bin/kvstore --version | tee /dev/stderr | grep -q '^Build: compiled$' \
 && /opt/kvstore/bin/pip uninstall -q -y setuptools pip

FROM python:3.11-slim
COPY --from=build /opt/kvstore /opt/kvstore
# OpenShift runs the image as an arbitrary user in group 0.
RUN useradd --system --uid 10001 --home-dir /var/lib/kvstore --create-home kvstore \
 && chgrp 0 /var/lib/kvstore && chmod g=u /var/lib/kvstore
ENV PATH=/opt/kvstore/bin:$PATH PYTHONUNBUFFERED=1
USER 10001
WORKDIR /var/lib/kvstore
VOLUME /var/lib/kvstore
EXPOSE 2379 2380 2381
STOPSIGNAL SIGTERM
# The check uses only bash, because starting Python every few seconds would use more CPU than an idle member.
# With TLS, set HEALTH_PORT to a plaintext HTTP port from --listen-metrics-urls.
HEALTHCHECK --interval=5s --timeout=4s --start-period=10s --retries=3 \
  CMD ["bash", "-c", "exec 3<>/dev/tcp/127.0.0.1/${HEALTH_PORT:-2381} && printf 'GET /health HTTP/1.0\\r\\n\\r\\n' >&3 && read -r _ status _ <&3 && [ \"$status\" = 200 ]"]
ENTRYPOINT ["kvstore"]
CMD ["serve", "--data-dir", "/var/lib/kvstore/data"]
