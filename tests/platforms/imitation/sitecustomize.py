"""Make Linux look like the system named by IMITATED_PLATFORM, in every interpreter with this directory on its path.

Only bftkit sees the difference: the standard library and other packages still need Linux's calls to work here.
"""

import builtins
import errno
import fcntl
import importlib
import io
import os
import runpy
import signal
import socket
import stat
import sys
import time
from pathlib import Path
from types import ModuleType

PLATFORM = os.environ["IMITATED_PLATFORM"]
O_BINARY, F_FULLFSYNC = 1 << 30, 51
LINUX_ONLY = {
    os: "fdatasync sched_getaffinity sched_setaffinity posix_fadvise posix_fallocate pipe2 memfd_create O_DIRECT",
    socket: "TCP_DEFER_ACCEPT TCP_QUICKACK TCP_USER_TIMEOUT TCP_KEEPIDLE SO_PEERCRED",
    time: "CLOCK_BOOTTIME",
}
POSIX_ONLY = {
    os: "fork register_at_fork getuid geteuid getgid chown fchown fchmod pread pwrite writev statvfs sysconf uname "
    "getloadavg killpg setsid WNOHANG O_DIRECTORY O_CLOEXEC O_NOFOLLOW O_NONBLOCK",
    signal: "SIGHUP SIGPIPE SIGKILL SIGSTOP SIGCONT SIGUSR1 SIGUSR2 SIGALRM SIGCHLD pthread_sigmask setitimer alarm",
    socket: "AF_UNIX MSG_DONTWAIT SO_REUSEPORT",
    time: "clock_gettime tzset",
}


def called_by_bftkit():
    frame = sys._getframe(1)
    while frame.f_back and frame.f_globals.get("__name__", "").startswith((__name__, "pathlib")):
        frame = frame.f_back
    return (frame.f_globals.get("__package__") or "").startswith("bftkit")


def override(module, **values):
    """Show bftkit other attributes of a module. None hides an attribute."""

    def attribute(name):
        def get(_):
            if (value := (values if called_by_bftkit() else vars(module)).get(name)) is None:
                raise AttributeError(name)
            return value

        return property(get, lambda _, value: vars(module).update({name: value}))

    members = {name: attribute(name) for name in values}
    members["__new__"] = lambda _, name: ModuleType(name)  # importlib creates modules by calling `type(sys)`
    # Otherwise the interpreter soon reads the module's dictionary directly.
    members["__getattribute__"] = lambda self, name: ModuleType.__getattribute__(self, name)
    module.__class__ = type("Imitated", (type(module),), members)


def hide(names):
    for module, words in names.items():
        override(module, **dict.fromkeys(words.split()))


real_os, real_open, real_import, real_fcntl = dict(vars(os)), io.open, builtins.__import__, fcntl.fcntl


def open_file(file, mode="r", buffering=-1, encoding=None, errors=None, newline=None, **options):
    if called_by_bftkit():
        if str(file).startswith(("/proc/", "/sys/")):
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", file)
        if PLATFORM == "win32" and "b" not in mode:
            encoding = "cp1252" if encoding in (None, "locale") else encoding
            newline = "\r\n" if newline is None and "r" not in mode else newline
        if PLATFORM == "win32" and (opener := options.get("opener")):
            options["opener"] = lambda path, flags: opener(path, flags | O_BINARY)
    return real_open(file, mode, buffering, encoding, errors, newline, **options)


def windows_import(name, *args, **kwargs):
    if name in ("fcntl", "resource", "pwd", "grp", "termios") and called_by_bftkit():
        raise ModuleNotFoundError(name)
    return real_import(name, *args, **kwargs)


def windows_open(path, flags, mode=0o777):
    if Path(path).is_dir():
        raise PermissionError(errno.EACCES, "Permission denied", path)
    assert flags & O_BINARY or path == os.devnull, f"Windows would translate the line endings of {path}"
    return real_os["open"](path, flags & ~O_BINARY, mode)


def windows_access(path, mode):  # no `effective_ids`
    return real_os["access"](path, mode)


def without_sockets(name):
    def call(descriptor, *args):
        if stat.S_ISSOCK(real_os["fstat"](descriptor).st_mode):
            raise OSError(errno.EBADF, "Bad file descriptor")
        return real_os[name](descriptor, *args)

    return call


def macos_fcntl(descriptor, command, *args):
    if command != F_FULLFSYNC:
        return real_fcntl(descriptor, command, *args)
    with real_open(os.environ["FULL_SYNC_LOG"], "a") as log:
        log.write(f"{Path(f'/proc/self/fd/{descriptor}').readlink()}\n")
    return 0


hide(LINUX_ONLY)
override(sys, platform=PLATFORM)
io.open = builtins.open = open_file
if PLATFORM == "darwin":
    vars(fcntl).update(F_FULLFSYNC=F_FULLFSYNC, fcntl=macos_fcntl)
    override(os, fsync=None)  # macOS has it, but it is not durable
else:
    hide(POSIX_ONLY)
    override(os, O_BINARY=O_BINARY, open=windows_open, access=windows_access)
    override(os, **{name: without_sockets(name) for name in ("dup", "fstat", "read", "write", "close")})
    builtins.__import__ = windows_import
    sys.modules["uvloop"] = None
    sys.stdout.reconfigure(encoding="cp1252")
    loop = runpy.run_path(str(Path(__file__).with_name("proactor.py")))["ProactorLoop"]
    for name in ("asyncio", "asyncio.events"):
        importlib.import_module(name).new_event_loop = loop
