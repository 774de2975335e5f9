"""The watch subsystem, which delivers applied changes to subscribed clients."""

from kvstore.store.watch.history import History, HistoryView, KeyChange
from kvstore.store.watch.hub import WatchHub
from kvstore.store.watch.stream import WatchStream

__all__ = ("KeyChange", "History", "HistoryView", "WatchHub", "WatchStream")
