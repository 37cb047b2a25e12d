"""Hands a mail to the SMTP server. Unlike Django's `send_mail`, it reports single refused recipients."""

import email.policy
from collections.abc import Sequence
from contextlib import suppress
from smtplib import SMTPDataError, SMTPRecipientsRefused
from socket import socket
from typing import NamedTuple, cast

from django.conf import settings
from django.core.mail import EmailMessage
from django.core.mail.backends.smtp import EmailBackend

# These are from RFC 5321, 4.5.3.2. A client that gives up earlier repeats a mail that the server may yet deliver.
GREETING_TIMEOUT_S = 300
MAIL_TIMEOUT_S = 600
# As replies to RCPT, these say nothing about the recipient: a log-in is needed, or there are too many (4.5.3.1.10).
_NOT_ABOUT_RECIPIENT = (530, 552)


class Refusal(NamedTuple):
    """Says why a recipient has not got a mail. If it `is_permanent`, the mail must not be repeated (4.2.1)."""

    reason: str
    is_permanent: bool = False


def deliver(subject: str, body: str, recipients: Sequence[str]) -> dict[str, Refusal]:
    """Sends one mail. Returns the refusal of each recipient for whom the server has not accepted it."""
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
    except SMTPRecipientsRefused as error:
        # After a 421, smtplib stops asking, so the other recipients get nothing either.
        refused = dict.fromkeys(encoded.values(), list(error.recipients.values())[-1]) | error.recipients
    except SMTPDataError as error:
        return dict.fromkeys(recipients, Refusal(str(error), error.smtp_code >= 500))
    except OSError as error:  # The other errors of smtplib are among them.
        return dict.fromkeys(recipients, Refusal(str(error)))
    finally:
        with suppress(OSError):  # A failure of QUIT does not undo the delivery.
            backend.close()
    return {recipient: _refusal(*refused[address]) for recipient, address in encoded.items() if address in refused}


def _refusal(code: int, text: bytes) -> Refusal:
    """Interprets a negative reply to RCPT."""
    return Refusal(f"{code} {text.decode(errors='replace')}", code >= 500 and code not in _NOT_ABOUT_RECIPIENT)
