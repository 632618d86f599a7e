"""An agent of the OpenAI Agents SDK, whose reward is the number of its tool calls."""

from agents import Agent, MaxTurnsExceeded, Runner, function_tool, set_default_openai_api

calls = []


@function_tool
def count() -> int:
    """Counts its calls."""
    calls.append(1)
    return len(calls)


counter = Agent(name="counter", instructions="count", tools=[count])


async def run(question, streamed, api):
    set_default_openai_api(api)
    try:
        if streamed:
            async for _ in Runner.run_streamed(counter, question, max_turns=3).stream_events():
                pass
        else:
            await Runner.run(counter, question, max_turns=3)
    except MaxTurnsExceeded:
        pass
    return len(calls)
