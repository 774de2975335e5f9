# Run `buf lint protos` from the repository's root.
version: v2
lint:
  use:
    - STANDARD
    - COMMENTS
  # These files must match the APIs of etcd, gRPC and Envoy, which define and document their names.
  ignore:
    - auth.proto
    - authorization.proto
    - health.proto
    - kv.proto
    - reflection.proto
    - rpc.proto
    - v3election.proto
    - v3lock.proto
  except:
    # Moving a file would change its name in server reflection, in imports and in generated code,
    # so all packages stay in one directory.
    - DIRECTORY_SAME_PACKAGE
    - PACKAGE_DIRECTORY_MATCH
    # A service's name is part of the path of every call, so it cannot gain a suffix.
    - SERVICE_SUFFIX
  # The remaining exceptions are limited to the files that need them, so new files follow the rules.
  ignore_only:
    # The released names of enum values appear in JSON and in generated code.
    ENUM_VALUE_PREFIX: [gateway.proto, mesh.proto, quotas.proto, registry.proto, zookeeper.proto]
    # These files have released zero values with other names, most of which are real defaults.
    ENUM_ZERO_VALUE_SUFFIX: [mesh.proto, quotas.proto, registry.proto, zookeeper.proto]
    # The fields of leases are spelled as in etcd, such as ID and TTL.
    FIELD_LOWER_SNAKE_CASE: [etcd_files.proto, quotas.proto]
    # Renaming a released request message would break the code that uses it.
    RPC_REQUEST_STANDARD_NAME: [mesh.proto, registry.proto, secrets.proto, tokens.proto]
    # The same applies to released response messages.
    RPC_RESPONSE_STANDARD_NAME: [identity.proto, mesh.proto, registry.proto, secrets.proto, tokens.proto]
    # Heartbeat and HeartbeatStream share their messages, and Rotate and Authorities their response.
    RPC_REQUEST_RESPONSE_UNIQUE: [identity.proto, registry.proto]
    # In these files, a value such as CREATED is explained by the comment of its enum.
    COMMENT_ENUM_VALUE: [gateway.proto, mesh.proto, quotas.proto]
    # Every field of registry.proto has a comment. In these files, a field has none if its name and
    # the comment of its message explain it.
    COMMENT_FIELD:
      - diagnostics.proto
      - etcd_files.proto
      - gateway.proto
      - identity.proto
      - mesh.proto
      - quotas.proto
      - roles.proto
      - secrets.proto
      - tokens.proto
      - xds_outline.proto
      - zookeeper.proto
