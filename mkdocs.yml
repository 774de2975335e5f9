# `make docs` builds this site in build/site. It needs no network access, to build or to view.
site_name: kvstore
site_description: etcd-compatible key-value store with service discovery, a service mesh and an API gateway
site_dir: build/site
hooks: [scripts/mkdocs_hooks.py]
watch: [README.md, ARCHITECTURE.md, CHANGELOG.md, CONTRIBUTING.md, SECURITY.md]

theme:
  name: material
  font: false
  icon: {logo: material/database}
  features: [navigation.tabs, navigation.sections, navigation.footer, content.code.copy, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}
extra_css: [site.css]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - admonition
  - pymdownx.highlight
  - pymdownx.superfences
  - pymdownx.tasklist
  - toc:
      permalink: true
      toc_depth: 3
      # The same anchors as on GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

plugins:
  - search:
      separator: '[\s\-_.,:/()]+'
  - mkdocstrings:
      handlers:
        python:
          paths: [build/api]  # created by scripts/docs
          options:
            allow_inspection: false
            docstring_style: google
            extensions: [scripts/griffe_methods.py]
            filters: ["!^_"]
            heading_level: 1
            inherited_members: true
            merge_init_into_class: true
            show_bases: true
            show_if_no_docstring: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

nav:
  - Overview:
      - Introduction: index.md
      - All pages: contents.md
      - Security: security.md
      - Changelog: changelog.md
  - Tutorials:
      - tutorials/getting-started.md
      - tutorials/service-discovery.md
      - tutorials/configuration.md
      - tutorials/mesh-policies.md
      - tutorials/api-gateway.md
  - How-to guides:
      - Run a cluster:
          - how-to/install.md
          - how-to/helm.md
          - how-to/operations.md
          - how-to/upgrade.md
          - how-to/production-checklist.md
          - how-to/cluster-membership.md
          - how-to/backup-and-restore.md
          - how-to/point-in-time-restore.md
          - how-to/scheduled-backups.md
          - how-to/disaster-recovery.md
          - how-to/migrate-from-etcd.md
          - how-to/monitoring.md
          - how-to/doctor.md
          - how-to/tracing.md
          - how-to/web-ui.md
          - how-to/troubleshooting.md
      - Secure a cluster:
          - how-to/tls.md
          - how-to/authentication.md
          - how-to/add-a-team.md
          - how-to/secrets.md
          - how-to/audit-log.md
      - Service discovery:
          - how-to/agent.md
          - how-to/consul-agent.md
          - how-to/python-service-discovery.md
          - how-to/python-web-applications.md
          - how-to/python-testing.md
          - how-to/grpc-clients.md
          - how-to/docker.md
          - how-to/kubernetes.md
          - how-to/config-templates.md
          - how-to/multi-datacenter.md
          - how-to/migrate-from-consul-or-eureka.md
          - how-to/migrate-from-zookeeper.md
      - Service mesh and gateway:
          - how-to/service-mesh.md
          - how-to/workload-identity.md
          - how-to/proxyless-grpc.md
          - how-to/api-keys.md
  - Reference:
      - Command line:
          - reference/cli.md
          - reference/commands.md
          - reference/config.md
          - reference/flags.md
      - Operations:
          - reference/membership.md
          - reference/storage.md
          - reference/backups.md
          - reference/restored-keys.md
          - reference/metrics.md
          - reference/doctor-checks.md
          - reference/helm-chart.md
      - Security:
          - reference/access-control.md
          - reference/audit-events.md
      - Python:
          - reference/python-client.md
          - reference/recipes.md
          - reference/python-resolver.md
      - Python API:
          - reference/api/client.md
          - reference/api/async-client.md
          - reference/api/keys.md
          - reference/api/watches.md
          - reference/api/coordination.md
          - reference/api/async-coordination.md
          - reference/api/cluster.md
          - reference/api/client-errors.md
          - reference/api/registry.md
          - reference/api/async-registry.md
          - reference/api/instances.md
          - reference/api/balancing.md
          - HTTP client integrations: reference/api/http-clients.md
          - Web framework integrations: reference/api/web.md
          - Test clusters: reference/api/testing.md
          - Recipe building blocks: reference/api/recipes.md
          - Administration modules: reference/api/admin.md
          - Server errors: reference/api/errors.md
      - Service discovery:
          - reference/service-registry.md
          - reference/agent.md
          - reference/consul-agent.md
          - reference/templates.md
          - reference/imports.md
      - Protocols:
          - reference/http-api.md
          - reference/etcd-json-api.md
          - reference/registry-api.md
          - reference/dns.md
          - reference/consul-api.md
          - reference/consul-acls.md
          - reference/eureka-api.md
          - reference/zookeeper-api.md
      - Service mesh and gateway:
          - reference/mesh-resources.md
          - reference/mesh-security.md
          - reference/sidecars.md
          - reference/gateway.md
          - reference/gateway-quotas.md
          - reference/gateway-api.md
          - reference/gateway-status.md
      - Guarantees and limits:
          - reference/compatibility.md
          - reference/performance.md
          - reference/limits.md
          - reference/quotas.md
          - reference/capacity.md
  - Internals:
      - internals/architecture.md
      - internals/design-decisions.md
      - internals/extending.md
      - internals/reliability.md
      - internals/repair.md
      - internals/releasing.md
      - Code walkthroughs:
          - internals/write-path.md
          - internals/read-path.md
          - internals/watches.md
          - internals/leases.md
          - internals/background-tasks.md
          - internals/service-registration.md
          - internals/derived-indexes.md
          - internals/route-configuration.md
          - internals/http-fast-path.md
      - contributing.md
