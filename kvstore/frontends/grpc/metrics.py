"""gRPC server metrics, built at scrape time from the counters in the method table."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily
from prometheus_client.registry import Collector
from prometheus_client.samples import Sample

from kvstore.errors import Code
from kvstore.frontends.grpc.call import Method, MethodTable
from kvstore.frontends.grpc.interceptors import Interceptors

_CODE_NAMES = {code: code.name.title().replace("_", "") for code in Code} | {
    Code.OK: "OK",
    Code.CANCELLED: "Canceled",
}
"""Status code names as grpc-go spells them: OK, Canceled, InvalidArgument, …"""


class GrpcCollector(Collector):
    """Exports `grpc_server_*` and the client counters, including methods that have not been called
    yet."""

    def __init__(self, table: MethodTable, interceptors: Interceptors) -> None:
        self._table = table
        self._interceptors = interceptors
        self._labels: list[dict[str, str]] = []
        self._with_codes: list[list[dict[str, str]]] = []

    def _build_labels(self) -> None:
        """Precomputes the label sets of all methods, which make up most lines of a scrape."""
        self._labels = [
            {"grpc_type": each.kind, "grpc_service": each.service, "grpc_method": each.name}
            for each in self._table
        ]
        self._with_codes = [
            [{**labels, "grpc_code": _CODE_NAMES[Code(code)]} for code in range(len(each.handled))]
            for each, labels in zip(self._table, self._labels, strict=True)
        ]

    def collect(self) -> Iterator[Metric]:
        if len(self._labels) != len(self._table):
            self._build_labels()
        labels = ["grpc_type", "grpc_service", "grpc_method"]
        # Per-method metric families.
        started = CounterMetricFamily(
            "grpc_server_started", "Total number of RPCs started on the server.", labels=labels
        )
        handled = CounterMetricFamily(
            "grpc_server_handled",
            "Total number of RPCs completed on the server, regardless of success or failure.",
            labels=[*labels, "grpc_code"],
        )
        received = CounterMetricFamily(
            "grpc_server_msg_received",
            "Total number of RPC stream messages received on the server.",
            labels=labels,
        )
        sent = CounterMetricFamily(
            "grpc_server_msg_sent",
            "Total number of gRPC stream messages sent by the server.",
            labels=labels,
        )
        for method, method_labels, with_codes in zip(
            self._table, self._labels, self._with_codes, strict=True
        ):
            started.samples.append(
                Sample("grpc_server_started_total", method_labels, method.started)
            )
            received.samples.append(
                Sample("grpc_server_msg_received_total", method_labels, method.received)
            )
            sent.samples.append(Sample("grpc_server_msg_sent_total", method_labels, method.sent))
            handled.samples += [
                Sample("grpc_server_handled_total", code, count)
                for code, count in zip(with_codes, method.handled, strict=True)
            ]
        yield from (started, handled, received, sent)
        if any(_is_exported(method) for method in self._table):
            yield self._durations()
        # Byte totals and requests by client version.
        yield CounterMetricFamily(
            "etcd_network_client_grpc_received_bytes",
            "The total number of bytes received from grpc clients.",
            value=self._table.received_bytes,
        )
        yield CounterMetricFamily(
            "etcd_network_client_grpc_sent_bytes",
            "The total number of bytes sent to grpc clients.",
            value=self._table.sent_bytes,
        )
        clients = CounterMetricFamily(
            "etcd_server_client_requests",
            "The total number of client requests per client version.",
            labels=["type", "client_api_version"],
        )
        for (kind, version), count in self._interceptors.clients.items():
            clients.add_metric([kind, version], count)
        yield clients

    def _durations(self) -> Metric:
        family = HistogramMetricFamily(
            "grpc_server_handling_seconds",
            "Histogram of response latency (seconds) of gRPC that had been application-level"
            " handled by the server.",
            labels=["grpc_type", "grpc_service", "grpc_method"],
        )
        for method in self._table:
            if method.durations is not None and _is_exported(method):
                names = [method.kind, method.service, method.name]
                family.add_metric(names, method.durations.buckets(), method.durations.sum_s)
        return family


def _is_exported(method: Method) -> bool:
    return method.durations is not None and method.durations.is_exported
