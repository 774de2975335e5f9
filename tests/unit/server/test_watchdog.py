"""Tests for the watchdog's socket shutdown. See test_hung_disk.py for the rest."""

from __future__ import annotations

import os
import socket

import pytest

from kvstore.server.watchdog import shut_down_sockets


def test_connections_and_listeners_are_shut_down() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = server.getsockname()
        client = socket.create_connection(address)
        connection, _ = server.accept()
        with client, connection, open(os.devnull) as no_socket:
            shut_down_sockets([no_socket.fileno(), connection.fileno(), server.fileno()])
            assert client.recv(1) == b""
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(address)
