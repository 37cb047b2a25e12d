"""Stores the address of each registered database, and the users who may use it."""

from django.conf import settings
from django.contrib.auth.models import Group
from django.core.validators import MaxValueValidator, MinValueValidator, RegexValidator
from django.db import models

from monitoring.server.accounts.encryption import encrypt

NAME_PATTERN = "^[a-z][a-z0-9_-]{0,62}$"
SSL_MODES = ("disable", "allow", "prefer", "require", "verify-ca", "verify-full")


class Database(models.Model):
    """A registered PostgreSQL database, with the users and groups who may use it. Superusers may use all of them."""

    name = models.CharField(
        max_length=63,
        unique=True,
        validators=[RegexValidator(NAME_PATTERN, "Start with a letter; use only lowercase letters, digits, _ and -.")],
        help_text='Requests use this name: {"database": "billing", "sql": …}',
    )
    host = models.CharField(max_length=255)
    port = models.PositiveIntegerField(default=5432, validators=[MinValueValidator(1), MaxValueValidator(65_535)])
    database = models.CharField(max_length=63, help_text="Its name on the server.")
    user = models.CharField(max_length=63, help_text="All requests run as this PostgreSQL user.")
    password_encrypted = models.TextField(blank=True, editable=False)
    sslmode = models.CharField(
        "SSL mode", max_length=11, choices=[(mode, mode) for mode in SSL_MODES], default="prefer"
    )
    groups = models.ManyToManyField(Group, blank=True, help_text="Members of these groups may use it.")
    users = models.ManyToManyField(settings.AUTH_USER_MODEL, blank=True, help_text="These users may use it.")

    class Meta:
        ordering = ["name"]

    def __str__(self) -> str:
        return self.name

    def set_password(self, password: str) -> None:
        """Stores the password encrypted. `registry.py` decrypts it to open sessions."""
        self.password_encrypted = encrypt(password) if password else ""
