"""An editor's back office for episodes.py. Start that first, with the same PAYLOAD_KEY.

python back_office.py submit ep-1 --customer c1 --show news --title Monday --video monday.mp4
python back_office.py list --show news --stage approval
python back_office.py rerun ep-1 write_notes    # keeps the encodings and the subtitles
python back_office.py approve ep-1              # or: reject ep-1
python back_office.py retry                     # the failures of the last 24 hours
python back_office.py erase c1
"""

from datetime import timedelta

import click
from episodes import Episode, Upload, codec

from perdure import SyncClient, TerminalError, Unreachable


@click.group()
def office() -> None:
    """Manages episodes."""


@office.command()
@click.argument("episode")
@click.option("--customer", required=True)
@click.option("--show", required=True)
@click.option("--title", required=True)
@click.option("--video", required=True, type=click.Path(resolve_path=True))
@click.pass_obj
def submit(client: SyncClient, episode: str, **fields: str) -> None:
    """Starts an episode, unless one with this id exists."""
    click.echo(client.send(Episode(episode).run, Upload(**fields)).id)


@office.command("list")
@click.option("--show")
@click.option("--stage")
@click.pass_obj
def list_episodes(client: SyncClient, **options: str | None) -> None:
    """Lists episodes, newest first."""
    labels = {name: value for name, value in options.items() if value}
    for run in client.list(service=Episode, labels=labels):
        show, stage = run.labels["show"], run.labels.get("stage", "")
        click.echo(f"{run.key:12} {show:12} {stage:9} {run.status:10} {run.error or ''}".rstrip())


@office.command()
@click.argument("episode")
@click.pass_obj
def approve(client: SyncClient, episode: str) -> None:
    """Releases an episode that awaits approval."""
    decide(client, episode, is_approved=True)


@office.command()
@click.argument("episode")
@click.pass_obj
def reject(client: SyncClient, episode: str) -> None:
    """Rejects an episode that awaits approval."""
    decide(client, episode, is_approved=False)


def decide(client: SyncClient, episode: str, *, is_approved: bool) -> None:
    # An early signal would be stored, and would approve notes that nobody has seen.
    waiting = client.list(service=Episode, key=episode, labels={"stage": "approval"})
    if not waiting.signal("approved", is_approved).done:
        raise click.ClickException(f"{episode} is not awaiting approval")


@office.command()
@click.argument("episode")
@click.argument("step", type=click.Choice(["publish", "write_notes"]))
@click.pass_obj
def rerun(client: SyncClient, episode: str, step: str) -> None:
    """Runs an episode again from a step, and keeps the results of earlier steps."""
    run = client.lookup(Episode(episode).run)
    # Only a completed run can be rerun, so end one that is waiting for approval.
    client.list(service=Episode, key=episode, labels={"stage": "approval"}).kill()
    run.rerun(from_step=step)


@office.command()
@click.pass_obj
def retry(client: SyncClient) -> None:
    """Continues the episodes that failed in the last 24 hours. It is safe to run this twice."""
    failed = client.list(service=Episode, status="failed", since=timedelta(days=1))
    result = failed.retry()
    click.echo(f"retried: {result.done}")
    if result.failed:
        raise click.ClickException(f"could not retry {result.failed}: {result.failures}")


@office.command()
@click.argument("customer")
@click.confirmation_option(prompt="This can't be undone. Erase the customer's episodes?")
@click.pass_obj
def erase(client: SyncClient, customer: str) -> None:
    """Erases everything perdure stores about a customer. Media files are not deleted."""
    report = client.erase(labels={"customer": customer})
    if report.failures:
        raise click.ClickException(f"run this again later: {report.failures}")
    click.echo(f"invocations erased: {report.invocations}")
    for place, until in report.pending.items():
        click.echo(f"remains in the {place} until {until or 'further notice'}")


if __name__ == "__main__":
    try:
        office(obj=SyncClient(codec=codec))
    except (TerminalError, Unreachable) as error:
        raise SystemExit(f"Error: {error}") from error
