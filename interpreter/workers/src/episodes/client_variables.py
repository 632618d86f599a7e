"""The environment variables through which an agent's clients find their episode's server."""

import os
from urllib.parse import urlsplit

# A program that passes one of these with `env:` wants its Anthropic clients to reach another service, such as a judge.
OWN_ANTHROPIC_ACCOUNT = {"ANTHROPIC_API_KEY", "ANTHROPIC_AUTH_TOKEN", "ANTHROPIC_BASE_URL"}


def client_variables(url: str, key: str, passed: list[str]) -> dict[str, str]:
    """`url` ends with `/v1`. `passed` names the variables of the agent's `env:` option."""
    variables = {"OPENAI_BASE_URL": url, "OPENAI_API_BASE": url, "OPENAI_API_KEY": key}
    if OWN_ANTHROPIC_ACCOUNT.isdisjoint(passed):
        # Anthropic's clients append `/v1` themselves. LiteLLM prefers the second name.
        variables |= dict.fromkeys(["ANTHROPIC_BASE_URL", "ANTHROPIC_API_BASE"], url.removesuffix("/v1"))
        variables["ANTHROPIC_API_KEY"] = key
        # These headers may hold the user's credentials for a gateway, which would replace the episode's key.
        if "ANTHROPIC_CUSTOM_HEADERS" in os.environ:
            variables["ANTHROPIC_CUSTOM_HEADERS"] = ""

    variables |= dict.fromkeys(["NO_PROXY", "no_proxy"], unproxied_hosts(url))
    # The Agents SDK would upload its traces to OpenAI, with the episode's key.
    variables["OPENAI_AGENTS_DISABLE_TRACING"] = "1"
    # DSPy's disk cache would answer with old weights. mini-swe-agent stops at a model without a price.
    return variables | {"DSPY_CACHEDIR": os.devnull, "MSWEA_COST_TRACKING": "ignore_errors"}


def unproxied_hosts(url: str) -> str:
    """The user's `NO_PROXY` with the server's address, so that no proxy gets the episode's requests."""
    listed = os.environ.get("no_proxy") or os.environ.get("NO_PROXY") or ""
    # Most clients understand the wildcard only if it stands alone.
    if listed == "*":
        return listed
    server = urlsplit(url).hostname if url.startswith("http:") else None
    return ",".join(dict.fromkeys(filter(None, [*listed.split(","), "127.0.0.1", server])))
