"""This package runs the node process: its configuration, its event loop, and the wiring of all other parts."""
