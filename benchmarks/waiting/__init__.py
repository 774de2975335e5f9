"""One client that waits for each answer: beside etcd, beside the limit, and step by step."""
