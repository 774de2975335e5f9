"""The mesh's and the gateway's endpoints in the web UI's API."""
