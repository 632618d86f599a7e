"""Uses the `openai` client in the supervisor, so that episodes share what its first request builds: schemas, bytecode and certificates."""

import contextlib
import gc
import sys
import threading
from typing import Any

from chat_api import write_completion
from chat_server import ChatServer

# Python specializes a function's bytecode at its eighth call, which would copy its page in every episode.
ROUNDS = 10
ANSWER = {"message": {"content": "Yes."}, "finished": True, "prompt_tokens": 1, "completion_tokens": 1}
# Bytes per size class of the allocator that `compact` keeps.
FILLER_BYTES = 300_000
fillers: list[list[bytes]] = []


def warm_up() -> None:
    """Does nothing unless the agent uses the client as it is. A tracer that has patched it would record these requests."""
    chat = sys.modules.get("openai.resources.chat")
    if not chat or "/openai/" not in chat.Completions.create.__code__.co_filename or "wrapt" in sys.modules:
        return
    ssl: Any = sys.modules["ssl"]
    server = ChatServer()
    is_done = threading.Event()
    thread = threading.Thread(target=serve, args=[server, is_done])
    thread.start()
    create_context = ssl.create_default_context
    contexts: dict[str, Any] = {}

    def shared_context(*ordered: Any, **named: Any) -> Any:
        """Each episode's process takes the context once, so no two clients of an agent share one."""
        key = repr((ordered, named))
        context = contexts.pop(key, None) or create_context(*ordered, **named)
        if not is_done.is_set():
            contexts[key] = context
        return context

    ssl.create_default_context = shared_context
    try:
        for _ in range(ROUNDS):
            with sys.modules["openai"].OpenAI(
                base_url=server.url, api_key=server.key, max_retries=0, timeout=10
            ) as client:
                messages = [{"role": "user", "content": "Ready?"}]
                for _ in range(2):
                    messages.append(
                        client.chat.completions.create(model="policy", messages=messages).choices[0].message
                    )
    finally:
        is_done.set()
        thread.join()
        server.close()


def serve(server: ChatServer, is_done: threading.Event) -> None:
    while not is_done.is_set():
        if exchange := server.accept(0.02):
            exchange.complete(write_completion(exchange.body, exchange.chat, ANSWER, 0))
            exchange.close()


def compact() -> None:
    """Fills the free blocks between this process's objects. A fork that allocates one of them copies its whole page."""
    gc.collect()
    with contextlib.suppress(ImportError, AttributeError):
        import ctypes

        ctypes.CDLL(None).malloc_trim(0)
    fillers.extend(
        [bytes(size - sys.getsizeof(b"")) for _ in range(FILLER_BYTES // size)] for size in range(48, 513, 16)
    )
    gc.freeze()
