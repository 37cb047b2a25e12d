"""Holds the names under which operators start the servers. The programs themselves are in monitoring/server/."""
