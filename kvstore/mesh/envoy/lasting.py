"""Configures Envoy to report open connections and streams to its agent periodically.

Reports are access log entries, which the agent reads from Envoy's output. `kvstore.mesh.lasting`
evaluates them.
"""

from __future__ import annotations

from typing import Final

from envoy.config.accesslog.v3.accesslog_pb2 import AccessLog, AccessLogFilter, LogTypeFilter
from envoy.config.core.v3.substitution_format_string_pb2 import SubstitutionFormatString
from envoy.data.accesslog.v3.accesslog_pb2 import AccessLogType
from envoy.extensions.access_loggers.stream.v3.stream_pb2 import StderrAccessLog
from envoy.extensions.filters.network.http_connection_manager.v3 import (
    http_connection_manager_pb2 as http,
)
from envoy.extensions.filters.network.tcp_proxy.v3.tcp_proxy_pb2 import TcpProxy

from kvstore.mesh.envoy.askers import Asker
from kvstore.mesh.envoy.filters import request_log
from kvstore.mesh.envoy.messages import Message, duration, packed, struct
from kvstore.mesh.lasting import PLACE
from kvstore.mesh.limits import LASTING_HOST_CHARS, LASTING_PATH_CHARS, LASTING_S

__all__ = ("connection_reports", "request_reports")

_OFTEN: Final = duration(int(LASTING_S * 1_000))
_REPEATED: Final = (AccessLogType.DownstreamPeriodic, AccessLogType.TcpPeriodic)
_CONNECTION: Final = {
    "near": "%DOWNSTREAM_DIRECT_LOCAL_ADDRESS%",
    "far": "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS%",
    "caller": "%DOWNSTREAM_PEER_URI_SAN%",
    "certificate": "%DOWNSTREAM_PEER_FINGERPRINT_256%",
    "client": "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%",
}
_REQUEST: Final = {
    **_CONNECTION,
    "method": "%REQ(:METHOD):32%",
    "host": f"%REQ(:AUTHORITY):{LASTING_HOST_CHARS}%",
    "path": f"%PATH(NQ:PATH):{LASTING_PATH_CHARS}%",
}
_AT_GATEWAY: Final = {
    **_REQUEST,
    "host": f"%REQ(X-ENVOY-ORIGINAL-HOST?:AUTHORITY):{LASTING_HOST_CHARS}%",
    "path": f"%PATH(NQ):{LASTING_PATH_CHARS}%",
}
"""A gateway reports the original host and path, because rules apply before rewrites. A sidecar
cannot, because its caller may have set those headers."""


def request_reports(asker: Asker, table: str) -> dict[str, Message]:
    """Returns the reporting options for an inbound HTTP connection manager."""
    if not asker.reads_reports:
        return {}
    often = http.HttpConnectionManager.HcmAccessLogOptions(access_log_flush_interval=_OFTEN)
    fields = _AT_GATEWAY if asker.gateway else _REQUEST
    return {"access_log": _logs(asker, table, fields), "access_log_options": often}


def connection_reports(asker: Asker, listener: str) -> dict[str, Message]:
    """Returns the reporting options for an inbound TCP proxy."""
    if not asker.reads_reports:
        return {"access_log": request_log(asker)}
    often = TcpProxy.TcpAccessLogOptions(access_log_flush_interval=_OFTEN)
    return {"access_log": _logs(asker, listener, _CONNECTION), "access_log_options": often}


def _logs(asker: Asker, place: str, fields: dict[str, str]) -> list[AccessLog]:
    """Returns the report log and the regular access log, which excludes periodic entries."""
    usual = request_log(asker)
    for each in usual:
        each.filter.CopyFrom(_only_repeated(exclude=True))
    line = SubstitutionFormatString(json_format=struct({PLACE: place, **fields}))
    reports = AccessLog(
        name="lasting",
        filter=_only_repeated(exclude=False),
        typed_config=packed(StderrAccessLog(log_format=line)),
    )
    return [*usual, reports]


def _only_repeated(*, exclude: bool) -> AccessLogFilter:
    return AccessLogFilter(log_type_filter=LogTypeFilter(types=_REPEATED, exclude=exclude))
