"""Lists the loop devices of the whole machine, which no namespace isolates."""

from pathlib import Path


def backing_files() -> dict[Path, str]:
    """Returns a map from each attached loop device to the path of its backing file."""
    devices = [Path("/dev", entry.name) for entry in Path("/sys/block").glob("loop*")]
    return {device: file for device in devices if (file := backing_file(device))}


def backing_file(device: Path) -> str:
    """Returns the path of a loop device's backing file, or an empty string if the device is not attached."""
    try:
        return Path("/sys/block", device.name, "loop/backing_file").read_text().strip()
    except OSError:
        return ""
