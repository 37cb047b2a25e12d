"""Has txstore's settings for the servers of tests, with password hashes that take a millisecond instead of a second."""

from django.contrib.auth.hashers import PBKDF2PasswordHasher

from txstore.settings import *  # noqa: F403

PBKDF2PasswordHasher.iterations = 1_000
