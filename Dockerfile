# The image of a kvstore member. The multi-stage build keeps compilers and caches out of it.
FROM python:3.14-slim AS build
# 1 for the compiled build, as in releases, or 0 for pure Python, which is the default of docker-compose.yml.
ARG KVSTORE_COMPILE=1
RUN case "$KVSTORE_COMPILE" in \
      0) ;; \
      1) apt-get update -q && apt-get install -y -q --no-install-recommends gcc libc6-dev ;; \
      *) echo "invalid KVSTORE_COMPILE=$KVSTORE_COMPILE: use 0 for pure Python or 1 to compile" >&2; exit 1 ;; \
    esac
WORKDIR /src
COPY requirements-run.lock ./
RUN python3 -m venv /opt/kvstore \
 && /opt/kvstore/bin/pip install --no-cache-dir -q -r requirements-run.lock
COPY pyproject.toml setup.py requirements-build.lock README.md LICENSE ./
COPY scripts/build_backend.py scripts/
COPY raft raft
COPY kvstore kvstore
RUN build=source \
 && if [ "$KVSTORE_COMPILE" = 1 ]; then \
      build=compiled; \
      echo "Compiling kvstore, which takes about 15 minutes on a slow two-core host."; \
      echo "The compiled build handles 20 to 40% more key-value requests and registrations."; \
      echo "To skip this, use --build-arg KVSTORE_COMPILE=0, or unset that variable for Compose."; \
    fi \
 && /opt/kvstore/bin/pip install --no-cache-dir -q --no-deps . \
 && /opt/kvstore/bin/kvstore --version | tee /dev/stderr | grep -q "^Build: $build" \
 && /opt/kvstore/bin/pip uninstall -q -y setuptools pip

FROM python:3.14-slim
COPY --from=build /opt/kvstore /opt/kvstore
# OpenShift runs the image as an arbitrary user in group 0.
RUN useradd --system --uid 10001 --home-dir /var/lib/kvstore --create-home kvstore \
 && chgrp 0 /var/lib/kvstore && chmod g=u /var/lib/kvstore
ENV PATH=/opt/kvstore/bin:$PATH PYTHONUNBUFFERED=1
USER 10001
WORKDIR /var/lib/kvstore
VOLUME /var/lib/kvstore
EXPOSE 2379 2380
STOPSIGNAL SIGTERM
# The check uses only bash, because starting Python every few seconds would use more CPU than an idle member.
# With TLS, set HEALTH_PORT to a plaintext HTTP port from --listen-metrics-urls.
# It needs no quorum, because Docker Swarm publishes a member's name only once it is healthy, and kills it when it is not.
# Set HEALTH_PATH=/health to wait for a quorum. The start period allows for the rebuild of a large store.
HEALTHCHECK --interval=5s --timeout=4s --start-period=10m --retries=3 \
  CMD ["bash", "-c", "exec 3<>/dev/tcp/127.0.0.1/${HEALTH_PORT:-2381} && printf 'GET %s HTTP/1.0\\r\\n\\r\\n' \"${HEALTH_PATH:-/livez?startup=true}\" >&3 && read -r _ status _ <&3 && [ \"$status\" = 200 ]"]
ENTRYPOINT ["kvstore"]
# Unlike --data-dir, this flag yields to ETCD_DATA_DIR, KVSTORE_DATA_DIR and configuration files.
CMD ["serve", "--default-data-dir", "/var/lib/kvstore/data"]
