"""Real Envoys, backends and resource builders for tests of the mesh and the gateway."""
