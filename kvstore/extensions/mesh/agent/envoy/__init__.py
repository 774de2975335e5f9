"""Envoy supervision shared by sidecars and gateways: bootstrap, process, admin API and logs."""
