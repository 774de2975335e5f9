"""The web UI and its HTTP API, `/api/v1/`."""
