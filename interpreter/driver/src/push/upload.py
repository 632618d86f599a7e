"""Makes a repository on the Hugging Face hub and, given a folder and a message, uploads that folder.

The last line on standard output is the repository's URL or, with exit code 1, the error. Each line
`deleted NAME` before it is a file of an earlier model that the commit has removed.
"""

import os
import re
import sys
import time
from pathlib import Path

# The working directory is the user's, and may have files with the names of packages.
sys.path[:] = [path for path in sys.path if path]

TRIES = 3

# Files at the top of a repository that a loader could take for the model: weights, their indexes, and the configurations
# that say whether it is a whole model or an adapter.
MODEL_FILE = re.compile(
    r"""[\w.-]+\.safetensors
      | (pytorch_model|adapter_model|tf_model|flax_model|consolidated)[\w.-]*\.(bin|h5|msgpack|pth|pt)
      | [\w.-]+\.(safetensors|bin|h5|msgpack)\.index[\w.-]*\.json
      | (config|adapter_config|adapter_training)\.json""",
    re.VERBOSE,
)


def send(repository: str, upload: list[str], seconds: float) -> str:
    import huggingface_hub as hub

    # huggingface_hub sets no timeout itself.
    hub.get_session().timeout = seconds
    api = hub.HfApi()

    if upload:
        folder = Path(upload[0])
        message = upload[1]
        files = {path.relative_to(folder).as_posix(): path for path in sorted(folder.rglob("*")) if path.is_file()}
        stale = sorted(filter(MODEL_FILE.fullmatch, set(api.list_repo_files(repository)) - set(files)))

        operations = [hub.CommitOperationDelete(name) for name in stale]
        operations += [hub.CommitOperationAdd(name, path) for name, path in files.items()]
        # `upload_folder` may make several commits, between which the shards of two models are mixed.
        api.create_commit(repository, operations, commit_message=message)
        for name in stale:
            print(f"deleted {name}")
    else:
        api.create_repo(repository, private=True, exist_ok=True)
        if hasattr(api, "auth_check") and "write" in api.auth_check.__annotations__:
            api.auth_check(repository, write=True)
    return f"{api.endpoint}/{repository}"


def explain(error: Exception, seconds: float) -> tuple[str, bool]:
    """Returns the error message, and whether a retry may succeed."""
    status = getattr(getattr(error, "response", None), "status_code", None)
    kind = type(error).__name__
    if status in (401, 403):
        return f"the hub rejected the token (status {status}); it needs write access to the repository", False
    if status is not None and status >= 300:
        detail = getattr(error, "server_message", None) or ""
        return f"the hub answered with status {status} {detail}", status == 429 or status >= 500
    if "Timeout" in kind:
        return f"the hub did not respond for {seconds:g} s (RLHF_PUSH_TIMEOUT)", True
    if isinstance(error, (ValueError, KeyError, TypeError)):
        return f"the hub's response is invalid ({kind}: {error})", True
    return f"{kind}: {error}", True


def main() -> int:
    try:
        from huggingface_hub import get_token
    except ImportError:
        print(f"{sys.executable} has no huggingface_hub; `pip install huggingface_hub`")
        return 1

    token = get_token()
    if not token:
        print("there is no token; `hf auth login`, or set HF_TOKEN")
        return 1

    seconds = float(os.environ.get("RLHF_PUSH_TIMEOUT") or 300)
    for attempt in range(1, TRIES + 1):
        try:
            print(send(sys.argv[1], sys.argv[2:], seconds))
            return 0
        except Exception as error:  # noqa: BLE001 - a traceback could show the token
            message, may_retry = explain(error, seconds)
        if not may_retry or attempt == TRIES:
            break
        time.sleep(attempt)

    times = f" ({attempt} times)" if attempt > 1 else ""
    print(" ".join(message.replace(token, "…").split())[:300] + times)
    return 1


sys.exit(main())
