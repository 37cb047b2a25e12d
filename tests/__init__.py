"""The tests of all tiers (docs/how-to/development.md)."""

import atexit
import gc

# pytest and the simulator hold many objects, so collecting garbage as often as usual takes a tenth of their time.
gc.set_threshold(20_000, 20, 20)
atexit.register(gc.freeze)  # the last collection would take seconds
