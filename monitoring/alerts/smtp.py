"""Hands a mail to the SMTP server. Unlike Django's `send_mail`, it reports single refused recipients."""

import email.policy
from collections.abc import Sequence
from contextlib import suppress
from socket import socket
from typing import cast

from django.conf import settings
from django.core.mail import EmailMessage
from django.core.mail.backends.smtp import EmailBackend

# These are from RFC 5321, 4.5.3.2. A client that gives up earlier repeats a mail that the server may yet deliver.
GREETING_TIMEOUT_S = 300
MAIL_TIMEOUT_S = 600


def deliver(subject: str, body: str, recipients: Sequence[str]) -> dict[str, str]:
    """Sends one mail. Returns the reason for each recipient for whom the server has not accepted it."""
    message = EmailMessage(subject, body, to=recipients).message(policy=email.policy.SMTP)
    backend = EmailBackend(timeout=GREETING_TIMEOUT_S)
    encoded = {recipient: backend.prep_address(recipient) for recipient in recipients}
    try:
        backend.open()
        client = backend.connection
        assert client is not None, "`open` connects or raises"
        cast(socket, client.sock).settimeout(MAIL_TIMEOUT_S)
        sender = backend.prep_address(settings.DEFAULT_FROM_EMAIL)
        refused = client.sendmail(sender, list(encoded.values()), message.as_bytes())
    except OSError as error:  # The errors of smtplib are among them.
        return dict.fromkeys(recipients, str(error))
    finally:
        with suppress(OSError):  # A failure of QUIT does not undo the delivery.
            backend.close()
    replies = {address: f"{code} {text.decode(errors='replace')}" for address, (code, text) in refused.items()}
    return {recipient: replies[address] for recipient, address in encoded.items() if address in replies}
