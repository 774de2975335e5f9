"""The comparisons with etcd that need more than one kind of request, or a fault."""
