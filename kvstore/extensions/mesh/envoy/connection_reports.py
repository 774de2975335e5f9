"""Configures Envoy to report open connections and streams to its agent periodically.

Reports are access log entries, which the agent reads from Envoy's output.
`kvstore.extensions.mesh.policy.reauthorization` evaluates them.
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

from kvstore.extensions.mesh.envoy.filters import request_log
from kvstore.extensions.mesh.envoy.messages import Message, duration, packed, struct
from kvstore.extensions.mesh.envoy.node_metadata import XdsClient
from kvstore.extensions.mesh.limits import (
    REPORT_HOST_CHARS_MAX,
    REPORT_PATH_CHARS_MAX,
    STREAM_REPORT_INTERVAL_S,
)
from kvstore.extensions.mesh.policy.reauthorization import LOCATION_FIELD

_INTERVAL: Final = duration(int(STREAM_REPORT_INTERVAL_S * 1_000))
_PERIODIC: Final = (AccessLogType.DownstreamPeriodic, AccessLogType.TcpPeriodic)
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
    "host": f"%REQ(:AUTHORITY):{REPORT_HOST_CHARS_MAX}%",
    "path": f"%PATH(NQ:PATH):{REPORT_PATH_CHARS_MAX}%",
}
_AT_GATEWAY: Final = {
    **_REQUEST,
    "host": f"%REQ(X-ENVOY-ORIGINAL-HOST?:AUTHORITY):{REPORT_HOST_CHARS_MAX}%",
    "path": f"%PATH(NQ):{REPORT_PATH_CHARS_MAX}%",
}
"""A gateway reports the original host and path, because rules apply before rewrites. A sidecar
cannot, because its caller may have set those headers."""


def request_reports(client: XdsClient, table: str) -> dict[str, Message]:
    """Returns the reporting options for an inbound HTTP connection manager."""
    if not client.reads_reports:
        return {}
    options = http.HttpConnectionManager.HcmAccessLogOptions(access_log_flush_interval=_INTERVAL)
    fields = _AT_GATEWAY if client.gateway else _REQUEST
    return {"access_log": _logs(client, table, fields), "access_log_options": options}


def connection_reports(client: XdsClient, listener: str) -> dict[str, Message]:
    """Returns the reporting options for an inbound TCP proxy."""
    if not client.reads_reports:
        return {"access_log": request_log(client)}
    options = TcpProxy.TcpAccessLogOptions(access_log_flush_interval=_INTERVAL)
    return {"access_log": _logs(client, listener, _CONNECTION), "access_log_options": options}


def _logs(client: XdsClient, location: str, fields: dict[str, str]) -> list[AccessLog]:
    """Returns the report log and the regular access log, which excludes periodic entries."""
    access_logs = request_log(client)
    for each in access_logs:
        each.filter.CopyFrom(_periodic_filter(exclude=True))
    line = SubstitutionFormatString(json_format=struct({LOCATION_FIELD: location, **fields}))
    reports = AccessLog(
        name="lasting",
        filter=_periodic_filter(exclude=False),
        typed_config=packed(StderrAccessLog(log_format=line)),
    )
    return [*access_logs, reports]


def _periodic_filter(*, exclude: bool) -> AccessLogFilter:
    return AccessLogFilter(log_type_filter=LogTypeFilter(types=_PERIODIC, exclude=exclude))
