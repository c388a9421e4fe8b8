"""The deliberate defects and the shifted clock of the conformance suite, as patches."""

import math
from typing import Any

from holdfast_client import _clock, _engine, _login, _machine, _watchdog

Machine: Any = _machine.Machine
_real_now = _clock.now
_shift = 0.0


def jump(seconds: float) -> None:
    """Advances the library's clock, as a suspension does."""
    global _shift
    _shift += seconds


def install(defect: str) -> None:
    _clock.now = lambda: _real_now() + _shift
    confirm, lose, release = Machine._confirm, Machine._lose, Machine._release

    def lose_and_leave(self: Any, request: Any, *why: Any) -> None:
        lose(self, request, *why)
        self._leave(request)

    def release_only_holds(self: Any, handle: int) -> None:
        if (request := self._requests.get(handle)) and not request.token:
            self._by_id.pop(request.id, None)
        release(self, handle)

    patches: dict[str, tuple[type, str, object]] = {
        "until-from-answer": (Machine, "_confirm", lambda self, _: confirm(self, self._now)),
        "leave-before-return": (Machine, "_lose", lose_and_leave),
        "cancel-without-leave": (Machine, "_release", release_only_holds),
        "ignore-silence": (Machine, "_silent_at", lambda _: math.inf),
        "keep-refused-token": (_login.Login, "forget", lambda _: None),
        "inherit-guards": (_engine.Engine, "is_inherited", lambda _: False),
        "ignore-watchdog": (_watchdog.Watchdog, "_stalls_at", lambda _: math.inf),
    }
    if defect:
        kind, method, replacement = patches[defect]
        assert hasattr(kind, method)
        setattr(kind, method, replacement)
