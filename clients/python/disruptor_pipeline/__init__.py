"""A client for the replicated services of disruptor-pipeline: calls, queries, sessions and messages."""

from ._connection import Connection, Message, Replied
from ._wire import ServiceError

__all__ = ["Connection", "Message", "Replied", "ServiceError"]
