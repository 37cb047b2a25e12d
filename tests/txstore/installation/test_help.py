"""`txstore help` lists the commands of txstore, and not those of Django and its apps."""

from __future__ import annotations

import re
import sys

import pytest

from txstore.__main__ import main


def output_of(arguments: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> str:
    monkeypatch.setattr(sys, "argv", ["txstore", *arguments])
    monkeypatch.setattr("txstore.config.shared_settings.defaults", lambda data_dir, environment: {})
    main()
    return capsys.readouterr().out


@pytest.mark.parametrize("arguments", [[], ["help"], ["--help"]])
def test_the_help_names_only_our_commands(arguments, monkeypatch, capsys) -> None:
    commands = set(re.findall(r"^  (\w+) ", output_of(arguments, monkeypatch, capsys), re.MULTILINE))
    assert commands >= {"up", "backup", "cluster", "feed"}
    assert not commands & {"migrate", "runserver", "spectacular"}


def test_djangos_commands_can_still_be_listed(monkeypatch, capsys) -> None:
    assert "changepassword" in output_of(["help", "--commands"], monkeypatch, capsys).split()
