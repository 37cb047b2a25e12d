"""The gateway and the replicas record counters, events and traces here. nodes/reports/ reads them."""
