"""Holds the names of the servers that the user docs show. The programs themselves are in monitoring/server/."""
