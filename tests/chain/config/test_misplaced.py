"""A validator's setting in a table is an error, or a warning if the key may be the application's own."""

import logging

import pytest

from bftkit import ConfigurationError, Genesis, SigningKey, read_config
from bftkit.chain.config import watcher

GENESIS = Genesis("c", {SigningKey(bytes(32)).public_key: 1})


def read(tmp_path, text):
    (file := tmp_path / "node.toml").write_text(text)
    return read_config(file, genesis=GENESIS)


@pytest.mark.parametrize(
    ("before", "table", "line"),
    [
        ("", "application", 'engine = "hotstuff"'),
        ('engine = "pbft"', "application", 'engine = "HotStuf"'),
        ("", "application", 'listen = "127.0.0.1:1"\nabci = "tcp://127.0.0.1:2"'),
        ("", "application", 'halt_height = 5\nclass = "a:B"'),
        ('[application]\nclass = "a:B"', "application.http", "seeds = []"),
        ("", "state_sync", "workers = 0"),
        ('engine = "raft"', "engine_options", "leader_timeout_ms = 2000"),
    ],
)
def test_a_slipped_setting_is_an_error(tmp_path, before, table, line):
    with pytest.raises(ConfigurationError, match=rf"{line.split()[0]} is in the table \[{table}\].*move its line"):
        read(tmp_path, f"{before}\n[{table}]\n{line}\n")


@pytest.mark.parametrize(
    "text",
    [
        '[application]\nengine = "sqlite"',
        'listen = "127.0.0.1:1"\n[application]\nlisten = "127.0.0.1:2"',
        '[application.http]\nlisten = "127.0.0.1:2"\npublic = true',
        '[application]\nabci = "tcp://127.0.0.1:2"\nhalt_height = 5',
        'engine = ""',
    ],
)
def test_an_application_keeps_its_own_settings(tmp_path, text):
    config = read(tmp_path, text)
    assert (config.engine, config.doubts) == (None, ())


@pytest.mark.parametrize(
    ("before", "table", "line"),
    [
        ("", "application", "workers = 8"),
        ("", "application", 'listen = "127.0.0.1:1"'),
        ('[application]\nfactory = "a:b"', "application.database", "seeds = [1]"),
        ('[application]\nclass = "a:B"', "application.genesis_arguments", 'monitor = "ann"'),
    ],
)
def test_a_key_that_may_be_the_applications_own_is_only_doubted(tmp_path, before, table, line):
    config = read(tmp_path, f"{before}\n[{table}]\n{line}\n")
    assert config == read(tmp_path, "")
    [doubt] = config.doubts
    assert doubt.startswith(f"{line.split()[0]} is in the table [{table}]")


@pytest.mark.parametrize("line", [r'data_dir = "disk\new"', r"watermark_dir = 'D:\marks'"])
def test_a_windows_path_names_its_backslash(tmp_path, line):
    with pytest.raises(ConfigurationError, match="backslash"):
        read(tmp_path, line)


@pytest.mark.anyio
async def test_a_running_node_logs_the_slip(tmp_path, monkeypatch):
    monkeypatch.setattr(watcher, "SETTLE_S", 0)
    config, applied, logged = read(tmp_path, "[application]\n"), [], []
    config.file.write_text('[application]\nengine = "hotstuff"\n')
    await watcher.ConfigWatcher(config.file, config, applied.append, lambda *line: logged.append(line)).check()
    [(level, _, text)] = logged
    assert (applied, level, "engine is in the table [application]" in text) == ([], logging.ERROR, True)


@pytest.mark.anyio
async def test_a_node_logs_each_doubt_once(tmp_path):
    config, logged = read(tmp_path, "[application]\nworkers = 8\n"), []
    watching = watcher.ConfigWatcher(config.file, config, pytest.fail, lambda *line: logged.append(line))
    await watching.check()
    config.file.write_text("[application]\nworkers = 8\nhalt_height = 5\n")
    await watching.check()
    await watching.check()
    names = [(level, text.removeprefix(f"{config.file}: ").split()[0]) for level, _, text in logged]
    assert names == [(logging.WARNING, "workers"), (logging.WARNING, "halt_height")]
