"""A proxyless gRPC client that calls services through `xds:///NAME`.

Each input line has a target and a call count. Each output line has the server name or the error
status of each call.
"""

from __future__ import annotations

import sys
from typing import Any

import grpc
import grpc.experimental


def main() -> None:
    credentials = grpc.xds_channel_credentials(grpc.experimental.insecure_channel_credentials())
    channels: dict[str, Any] = {}
    for line in sys.stdin:
        target, times = line.split()
        if target not in channels:
            channels[target] = grpc.secure_channel(f"xds:///{target}", credentials)
        call = channels[target].unary_unary("/tests.Shop/Buy")
        print(*(buy(call) for _ in range(int(times))), flush=True)


def buy(call: Any) -> str:
    try:
        response: bytes = call(b"", timeout=10)
    except grpc.RpcError as error:
        print(error.details(), file=sys.stderr)
        return str(error.code().name)
    return response.decode()


if __name__ == "__main__":
    main()
