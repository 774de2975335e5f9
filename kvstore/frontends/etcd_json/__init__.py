"""etcd's JSON API (the gRPC gateway): `/v3/…` over HTTP, for clients without gRPC."""
