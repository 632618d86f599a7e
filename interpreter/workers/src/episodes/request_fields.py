"""Which fields of OpenAI's, vLLM's and Anthropic's requests are followed or harmless. R410 warns of all others."""

from ..process.protocol import Json

FOLLOWED = {
    "messages", "model", "tools", "n", "max_tokens", "max_completion_tokens", "stop", "stream", "stream_options", "parallel_tool_calls",
    "reasoning_effort", "include_reasoning", "include_stop_str_in_output", "chat_template_kwargs", "documents", "add_generation_prompt",
    "continue_final_message",
}  # fmt: skip
# Fields for accounting, routing, caching and speed, which change neither the prompt nor the answer.
HARMLESS = {
    "user", "metadata", "store", "service_tier", "safety_identifier", "prediction", "prompt_cache_key", "prompt_cache_options",
    "prompt_cache_retention", "storage_routing", "priority", "request_id", "session_id", "cache_salt", "stream_interval",
    "cache_control", "diagnostics", "inference_geo", "speed",
}  # fmt: skip
# The values that switch an unsupported field off, as null, `[]` and `{}` also do.
NEUTRAL: Json = {
    **dict.fromkeys(["frequency_penalty", "presence_penalty", "top_logprobs", "min_tokens"], (0,)),
    **dict.fromkeys(["repetition_penalty", "length_penalty"], (1,)),
    **dict.fromkeys(
        ["logprobs", "echo", "ignore_eos", "use_beam_search", "add_special_tokens", "return_token_ids", "background"],
        (False,),
    ),
    **dict.fromkeys(["skip_special_tokens", "spaces_between_special_tokens"], (True,)),
    "response_format": [{"type": "text"}],
    "tool_choice": ["auto", "none"],
    "modalities": [["text"]],
    "verbosity": ["medium"],
    "truncation": ["disabled"],
    "include": [["reasoning.encrypted_content"]],
}
# The names of a message's thought. A response has it under the first two.
REASONING = ("reasoning_content", "reasoning", "thinking")
# The keys of a message that are read, and those that clients add for themselves.
MESSAGE_KEYS = {
    "role",
    "content",
    "name",
    "tool_calls",
    "tool_call_id",
    *REASONING,
    "cache_control",
    "provider_specific_fields",
    "parsed",
}
MAX_NAMED = 32
MAX_NAME = 256


def ignored_fields(body: Json) -> Json:
    """The fields of a valid request that have no effect. Numbers are kept, since the program's options may equal them."""
    ignored = {name: value for name, value in body.items() if name not in FOLLOWED and name not in HARMLESS}
    ignored |= {
        f"messages[].{key}": value
        for message in body["messages"]
        for key, value in message.items()
        if value and key not in MESSAGE_KEYS
    }
    if any(tool["function"].get("strict") for tool in body.get("tools") or []):
        ignored["tools[].strict"] = True

    names = sorted(name for name, value in ignored.items() if value not in (None, [], {}, *NEUTRAL.get(name, ())))
    return {
        name[:MAX_NAME]: ignored[name] if isinstance(ignored[name], int | float) else None for name in names[:MAX_NAMED]
    }
