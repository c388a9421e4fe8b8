"""Former names."""

from services import REAL_LOGIN, stop_worker_and_standby

__all__ = ["REAL_LOGIN", "stop_worker_and_standby"]
