"""With this folder in PYTHONPATH, SIGUSR2 sends the main thread of a Python program into an endless loop."""

import signal


def _loop_forever(*_: object) -> None:
    while True:
        pass


signal.signal(signal.SIGUSR2, _loop_forever)
