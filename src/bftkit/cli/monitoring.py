"""`bftkit monitoring`: write the files for Prometheus and Grafana."""

from pathlib import Path

import rich_click as click

from bftkit.cli.main import FINE
from bftkit.cli.options import emit, json_option


@click.command()
@click.argument("folder", type=click.Path(path_type=Path, file_okay=False))
@click.option("--force", is_flag=True, help="Replace these files if they exist.")
@json_option
def monitoring(folder: Path, force: bool, as_json: bool) -> int:
    """Write alert rules for Prometheus, their tests and a Grafana dashboard into FOLDER.

    They fit every cluster of this release.
    """
    from bftkit.admin.monitoring import write_monitoring_files

    paths = {name: str(path) for name, path in write_monitoring_files(folder, replace=force).items()}
    emit(paths, "\n".join(f"{name}: {path}" for name, path in paths.items()), as_json=as_json)
    return FINE
