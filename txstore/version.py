"""The version of txstore. The package, the command line, the status and the admin all take it from here."""

VERSION = "0.6.0"
