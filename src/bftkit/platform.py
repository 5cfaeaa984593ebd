"""Everything that differs between Linux, macOS and Windows.

No other module tests for an operating system. Code that needs a data directory or supervises processes calls
`require_posix` first, and may then use any call that Linux and macOS share. All other code must also run on Windows.

Most dependencies are imported lazily, because every command imports this module.
"""

import errno
import io
import math
import os
import signal
import stat
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Protocol
lazy import ctypes
lazy import subprocess
lazy import tempfile

lazy import psutil

from bftkit.errors import ConfigurationError

with suppress(ImportError):  # Windows has neither of these modules
    import fcntl
    import resource

_LINUX, _MACOS, _WINDOWS = (sys.platform == name for name in ("linux", "darwin", "win32"))

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, *(() if _WINDOWS else (signal.SIGHUP,)))
"""The signals that trigger a graceful shutdown."""
HAS_UNIX_SOCKETS = not _WINDOWS
"""Whether a server can listen at a path."""
SOCKET_PATH_BYTES = 107 if _LINUX else 103
"""Maximum length of that path."""
TCP_NOTSENT_LOWAT = 25 if _LINUX else None  # linux/tcp.h; some builds of Python lack the name
"""The socket option that limits what the kernel takes beyond the bytes in flight, where bftkit uses one."""
MAX_POOL_WORKERS = 61 if _WINDOWS else sys.maxsize
"""Maximum number of workers that a `ProcessPoolExecutor` supports."""
OPEN_DESCRIPTORS = Path("/proc/self/fd" if _LINUX else "/dev/fd")
"""The directory that lists the open file descriptors of this process (POSIX only)."""
IN_MEMORY = frozenset({"tmpfs", "ramfs", "devtmpfs"})
"""Memory-backed file system types, which provide no durability."""
UNKNOWN = "unknown"
"""The result of `file_system` for a path that is not on any listed mount."""

_PR_SET_PDEATHSIG = 1  # linux/prctl.h
_TIME_ERROR = 5  # sys/timex.h
_IPPROTO_TCP, _TCP_INFO, _TCPI_RTT = 6, 11, slice(68, 72)  # linux/tcp.h
_MACOS_OPEN_MAX = 10_240  # sys/syslimits.h


class _Socket(Protocol):
    def getsockopt(self, level: int, option: int, length: int, /) -> bytes: ...


def round_trip_s(connected: _Socket) -> float | None:
    """Return the kernel's estimate of a TCP connection's round trip, or None where it is not available."""
    if not _LINUX:
        return None
    return int.from_bytes(connected.getsockopt(_IPPROTO_TCP, _TCP_INFO, _TCPI_RTT.stop)[_TCPI_RTT], sys.byteorder) / 1e6


def require_posix(feature: str) -> None:
    """Check that the operating system is Linux or macOS.

    Raises:
        ConfigurationError: The system is Windows. The message recommends WSL for `feature`.
    """
    if _WINDOWS:
        raise ConfigurationError(f"{feature} needs Linux or macOS; on Windows, use WSL")


def use_utf8_streams() -> None:
    """Switch the standard streams to UTF-8 on Windows, where redirected streams default to a legacy code page."""
    for stream in (sys.stdin, sys.stdout, sys.stderr):
        if _WINDOWS and isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(encoding="utf-8", errors=stream.errors)


def has_display() -> bool:
    """Return whether this process can open a window."""
    return not _LINUX or bool(os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"))


# --- Files -------------------------------------------------------------------------------------------------------


def sync_file(descriptor: int, *, metadata: bool = False) -> None:
    """Make the content and size of an open file durable.

    If `metadata` is true, the file's other attributes are synced too.

    On macOS, `fsync` leaves the data in the drive's cache, where a power failure would lose a vote that was already
    sent. This function uses `F_FULLFSYNC` there, and never falls back to a weaker call.

    Raises:
        OSError: The sync failed, or the file system does not support it.
    """
    if _MACOS:
        fcntl.fcntl(descriptor, vars(fcntl)["F_FULLFSYNC"])
    elif metadata or _WINDOWS:
        os.fsync(descriptor)
    else:
        os.fdatasync(descriptor)


def reserve_space(descriptor: int, size: int) -> None:
    """Extend a file to at least `size` bytes, so that writing them cannot fill the disk.

    This function does nothing on macOS and Windows, which lack the call.

    Raises:
        OSError: The disk is full, or has failed.
    """
    if (allocate := vars(os).get("posix_fallocate")) and (present := os.fstat(descriptor).st_size) < size:
        try:
            allocate(descriptor, present, size - present)
        except OSError as error:
            os.ftruncate(descriptor, present)  # a failed call may have taken all the space that was left
            if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL):  # some file systems cannot reserve space
                raise


def sync_directory(path: str) -> None:
    """Make the entries of a directory durable.

    This function does nothing on Windows, which cannot sync directories.

    Raises:
        OSError: The sync failed.
    """
    if not _WINDOWS:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            sync_file(descriptor, metadata=True)
        finally:
            os.close(descriptor)


def try_lock(descriptor: int, *, shared: bool = False) -> None:
    """Lock an open file until the file is closed (POSIX only). Shared locks do not exclude each other.

    Raises:
        BlockingIOError: The file is already locked.
    """
    # A library for file locks may fall back to a marker file, which would outlive a killed node.
    fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)


@contextmanager
def locked_directory(path: Path) -> Iterator[None]:
    """Wait for a lock on a directory or a file, and hold it in the block. Where that is impossible, there is none."""
    access = os.O_RDONLY if path.is_dir() else os.O_RDWR  # NFS locks a file only if it is open for writing
    with ExitStack() as stack:
        if not _WINDOWS:
            with suppress(OSError):
                stack.callback(os.close, descriptor := os.open(path, access))
                fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield


@contextmanager
def lock_if_free(path: Path) -> Iterator[bool]:
    """Try to lock a file for the block, without waiting, and yield whether that has succeeded."""
    with ExitStack() as stack:
        is_held = False
        if not _WINDOWS:
            with suppress(OSError):
                stack.callback(os.close, descriptor := os.open(path, os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK))
                try_lock(descriptor)
                is_held = True
        yield is_held


def is_locked(path: Path) -> bool:
    """Return whether a process holds the lock of `try_lock` on a file. The test takes a shared lock for a moment."""
    if _WINDOWS:
        return False
    try:
        with path.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except FileNotFoundError, NotADirectoryError:
        return False
    except BlockingIOError:
        return True
    return False


def rename_over(source: Path, target: Path) -> None:
    """Replace `target` with `source`.

    On Windows the rename is retried for one second, because it fails while a reader has `target` open.
    """
    for _ in range(50 if _WINDOWS else 0):
        with suppress(PermissionError):
            source.replace(target)
            return
        time.sleep(0.02)
    source.replace(target)


def copy_permissions(status: os.stat_result, path: Path) -> None:
    """Apply the mode in `status` to a file.

    The owner and group are applied too, if the current user is allowed to change them.
    """
    if not _WINDOWS:
        with suppress(PermissionError):
            os.chown(path, status.st_uid, status.st_gid)
        path.chmod(status.st_mode & 0o777)


def private_file_problem(path: Path, status: os.stat_result) -> tuple[str, str] | None:
    """Check the owner and permissions of a file that holds a secret.

    The file must belong to this user or to root, and other users must have no access. Its group may read it if root
    owns it or if it is read-only, because container platforms mount secrets that way.

    Every file passes on Windows: modes are meaningless there, and access control lists are not inspected.

    Returns:
        An error message and a shell command that fixes the problem, or None if the file is private.
    """
    if _WINDOWS:
        return None
    if status.st_uid not in (os.geteuid(), 0):
        return f"the private file {path} belongs to another user", f"chown {os.geteuid()} {path}"
    is_shared = status.st_mode & 0o040 and status.st_uid != 0 and status.st_mode & 0o200
    if status.st_mode & 0o037 or (is_shared and not _is_mounted_read_only(path)):
        return f"others may read or change the private file {path}", f"chmod 600 {path}"
    return None


def is_writable_by_all(status: os.stat_result) -> bool:
    """Return whether every user may change a file, or replace the files in a directory. That is never so on Windows."""
    return not _WINDOWS and status.st_mode & (stat.S_IWOTH | stat.S_ISVTX) == stat.S_IWOTH


@contextmanager
def short_path(directory: Path) -> Iterator[Path]:
    """Yield another path to a directory, which is short enough for the address of a Unix socket (POSIX only)."""
    if _LINUX:
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            yield OPEN_DESCRIPTORS / str(descriptor)
        finally:
            os.close(descriptor)
    else:
        with tempfile.TemporaryDirectory(dir="/tmp") as temporary:
            (link := Path(temporary, "link")).symlink_to(directory)
            yield link


def _is_mounted_read_only(path: Path) -> bool:
    with suppress(OSError):
        return bool(os.statvfs(path).f_flag & os.ST_RDONLY)
    return False


def file_system(path: Path) -> str:
    """Return the type of the file system that holds a path, such as ext4 or tmpfs, or `UNKNOWN`."""
    # A later mount hides an earlier mount at the same mount point.
    types = {Path(mount.mountpoint): mount.fstype for mount in psutil.disk_partitions(all=True)}
    path = path.resolve()
    return next((types[each] for each in (path, *path.parents) if each in types), UNKNOWN)


def open_file_limits() -> tuple[int, int]:
    """Return the soft and hard limits on open files.

    `sys.maxsize` means unlimited.
    """
    soft, hard = (-1, -1) if _WINDOWS else resource.getrlimit(resource.RLIMIT_NOFILE)
    return (sys.maxsize if soft < 0 else soft), (sys.maxsize if hard < 0 else hard)


def raise_open_file_limit(wanted: int) -> None:
    """Raise the soft limit on open files to `wanted`, or as far as the system allows."""
    soft, hard = open_file_limits()
    wanted = min(wanted, hard, _MACOS_OPEN_MAX if _MACOS else hard)
    if soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, resource.RLIM_INFINITY if hard == sys.maxsize else hard))


# --- Processes ---------------------------------------------------------------------------------------------------


def cpu_seconds(pid: int) -> float | None:
    """Return the CPU time of a process and its running descendants, or None if the process has exited."""
    with suppress(psutil.Error):
        process = psutil.Process(pid)
        return sum(process.cpu_times()[:2]) + sum(cpu_seconds(child.pid) or 0.0 for child in process.children())
    return None


def descendants() -> set[int]:
    """Return the IDs of this process's children, and of their descendants."""
    return {each.pid for each in psutil.Process().children(recursive=True)}


class ProcessFamily:
    """Some processes and their present descendants. No later process is mistaken for one of them."""

    def __init__(self, pids: Iterable[int]) -> None:
        self._processes: list[psutil.Process] = []
        for pid in pids:
            with suppress(psutil.Error):  # the process has just exited
                self._processes.append(process := psutil.Process(pid))
                self._processes += process.children(recursive=True)

    def has_ended(self) -> bool:
        """Return whether all processes have exited, although a parent may not have collected one yet."""
        return not any(map(_is_alive, self._processes))

    def kill(self) -> None:
        """Send SIGKILL to the processes that are left, as far as this user may."""
        for process in self._processes:
            with suppress(psutil.Error):
                process.kill()


def _is_alive(process: psutil.Process) -> bool:
    with suppress(psutil.Error):
        # The main thread becomes a zombie before the last thread has closed the process's files.
        return process.is_running() and (process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1)
    return False


def start_group_guard() -> subprocess.Popen[bytes]:
    """Start the leader of a new process group, which kills the group when its standard input closes (POSIX only).

    That happens at the end of its `with` block, or when this process ends in any way. So a child with
    `process_group=guard.pid` cannot be left behind, even if `KeyboardInterrupt` is raised while it starts.
    """
    script = "trap '' HUP INT TERM; read line; kill -s KILL 0"
    return subprocess.Popen(("/bin/sh", "-c", script), stdin=subprocess.PIPE, process_group=0)


def has_open(pid: int, path: Path) -> bool:
    """Return whether a process has a file open. The result is false if the process has exited, or is hidden."""
    with suppress(psutil.Error):
        return str(path.resolve()) in {each.path for each in psutil.Process(pid).open_files()}
    return False


def other_cpu_seconds() -> float:
    """Return a counter of the CPU time that was not available to this process and its descendants.

    The counter covers other processes on the allowed cores, and time stolen by a hypervisor. It excludes interrupts,
    which may serve this process. Outside Linux, a descendant counts as another process once it has exited.
    """
    allowed = os.sched_getaffinity(0) if _LINUX else range(allowed_cores())
    times = [each for core, each in enumerate(psutil.cpu_times(percpu=True)) if core in allowed]
    seconds: float = sum(getattr(each, kind, 0.0) for each in times for kind in ("user", "nice", "system", "steal"))
    for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
        with suppress(psutil.Error):  # the process has just exited
            seconds -= sum(process.cpu_times()[:4])  # including the children that it has waited for
    return seconds


def call_after_fork(function: Callable[[], None]) -> None:
    """Register a function to be called in every forked child."""
    if not _WINDOWS:
        os.register_at_fork(after_in_child=function)


def die_with_parent(parent: int) -> None:
    """Terminate this process as soon as its parent, the process with ID `parent`, exits (POSIX only)."""

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(0.2)
        os._exit(1)

    if _LINUX:
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL))
    else:
        threading.Thread(target=watch, name="parent watcher", daemon=True).start()
    if os.getppid() != parent:
        os._exit(1)


def block_sigint(blocked: bool) -> bool:
    """Block or unblock SIGINT in this thread, and return whether the signal was previously blocked.

    This function does nothing on Windows.
    """
    if _WINDOWS:
        return False
    return signal.SIGINT in signal.pthread_sigmask(signal.SIG_BLOCK if blocked else signal.SIG_UNBLOCK, {signal.SIGINT})


# --- The machine -------------------------------------------------------------------------------------------------


def cpu_model() -> str:
    """Return the model name of the CPU, or an empty string if the kernel does not report it."""
    lines = _kernel_file(Path("/proc/cpuinfo")).splitlines()
    return next((line.partition(":")[2].strip() for line in lines if line.startswith("model name")), "")


def memory_and_load() -> tuple[int, float]:
    """Return the size of physical memory in bytes, and the load average over the last minute."""
    return psutil.virtual_memory().total, psutil.getloadavg()[0]


def is_clock_synchronized() -> bool | None:
    """Return whether a time service keeps the kernel's clock right, or None if the system does not say."""
    query = None if _WINDOWS else getattr(ctypes.CDLL(None), "ntp_adjtime", None)
    state = -1 if query is None else int(query(ctypes.create_string_buffer(1024)))  # a zeroed `timex` changes nothing
    return None if state < 0 else state != _TIME_ERROR


def allowed_cores() -> int:
    """Return the number of cores that this process may run on."""
    return len(os.sched_getaffinity(0)) if _LINUX else os.cpu_count() or 1


def cores() -> int:
    """Return the number of cores that this process can keep busy, given its CPU affinity and its CPU quota."""
    return math.ceil(min(allowed_cores(), cpu_limit() or math.inf))


def cpu_limit(groups: Path = Path("/sys/fs/cgroup"), own: Path = Path("/proc/self/cgroup")) -> float | None:
    """Return the CPU quota of this process in cores (cgroup v2), or None if it has no quota.

    A container may see 64 cores and have a quota of one. The quotas of all enclosing groups apply.
    """
    quotas = [text.partition(" ") for text in _group_settings("cpu.max", groups, own)]
    return min((int(quota) / int(period) for quota, _, period in quotas if quota.isdecimal()), default=None)


def memory_limit(groups: Path = Path("/sys/fs/cgroup"), own: Path = Path("/proc/self/cgroup")) -> int:
    """Return the bytes of memory that this process may use: the machine's, or less in a container (cgroup v2)."""
    limits = [int(text) for text in _group_settings("memory.max", groups, own) if text.strip().isdecimal()]
    return min([memory_and_load()[0], *limits])


def _group_settings(name: str, groups: Path, own: Path) -> list[str]:
    """Read a setting of this process's control group, and of each group that encloses it."""
    inner = [Path(line.removeprefix("0::/")) for line in _kernel_file(own).splitlines() if line.startswith("0::/")]
    return [_kernel_file(groups / group / name) for each in inner for group in (each, *each.parents)]


def _kernel_file(path: Path) -> str:
    """Return the content of a Linux kernel file, or an empty string if it cannot be read."""
    with suppress(OSError):
        return path.read_text(encoding="utf-8", errors="replace")
    return ""
