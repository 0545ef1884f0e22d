"""Explains why a workflow's key can't be empty, in the same words on servers and in the SDK."""


def describe_empty_key(workflow: str) -> str:
    return (
        f"workflow {workflow} can't be started with an empty key, because all such calls would "
        "refer to the same workflow. Pass a key that identifies the job"
    )
