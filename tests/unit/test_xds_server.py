"""Tests for the xDS server that the mesh's translation tests use."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.mesh.envoys import XdsServer, _Stream


@pytest.mark.integration
def test_two_streams_never_use_the_translation_concurrently():
    pytest.importorskip("envoy.config", reason="xds-protos is not installed")
    both_inside = threading.Barrier(2)

    class Stream(_Stream):
        def take(self, request):
            try:
                both_inside.wait(0.5)
                yield "concurrent"
            except threading.BrokenBarrierError:
                yield "alone"

    server = XdsServer(None)
    try:
        with ThreadPoolExecutor(2) as pool:
            streams = [server._serve(Stream(server), ["request"]) for _ in range(2)]
            assert list(pool.map(list, streams)) == [["alone"], ["alone"]]
    finally:
        server.stop()
