"""Handlers whose argument has been renamed, and their callers' outdated declarations."""

from perdure import Object, Service, handler

RENAME = "passes dry_run, but the handler has preview instead"

# The callers' declarations, from before the deploy.
before = Service("Accounts", elsewhere=True)


@before.handler(name="clean_up")
async def clean_up(days: int, dry_run: bool = False) -> str: ...


@before.handler(name="kept")
async def kept(days: int, dry_run: bool = False) -> str: ...


@before.handler(name="extended")
async def extended(days: int, dry_run: bool = False) -> str: ...


@before.handler(name="lone")
async def lone(dry_run: bool = False) -> str: ...


class OldAccount(Object, name="SavingsAccount", elsewhere=True):
    @handler
    async def close(self, days: int, dry_run: bool) -> str: ...


# The deployed code.
accounts = Service("Accounts")


@accounts.handler(name="clean_up")
async def new_clean_up(days: int, preview: bool = False) -> str:
    return "listed" if preview else "deleted"


@accounts.handler(name="kept")
async def new_kept(days: int, preview: bool = False) -> str:
    return f"preview={preview}"


@new_kept.previous
async def kept_v1(days: int, dry_run: bool = False) -> str:
    return f"dry_run={dry_run}"


@accounts.handler(name="extended")
async def new_extended(days: int, dry_run: bool = False, limit: int = 5) -> str:
    return f"{dry_run} {limit}"


@accounts.handler(name="lone")
async def new_lone(preview: bool = False) -> str:
    return f"preview={preview}"


class SavingsAccount(Object):
    @handler
    async def close(self, days: int, preview: bool = False) -> str:
        return "listed" if preview else "deleted"


@accounts.handler
async def relay(is_send: bool, key: str) -> str:
    target = OldAccount(key).close if key else clean_up
    return await (target.send(90, True).result() if is_send else target(90, True))
