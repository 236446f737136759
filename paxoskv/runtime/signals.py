"""Shutdown signals. A separate module, because they are needed before the server is imported."""

import signal


def shutdown_signals() -> list[signal.Signals]:
    """Return SIGTERM, SIGINT and, unless nohup has disabled it, SIGHUP."""
    ending = [signal.SIGTERM, signal.SIGINT]
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        ending.append(signal.SIGHUP)
    return ending
