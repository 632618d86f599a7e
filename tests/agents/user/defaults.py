"""An agent of each framework with its default settings. It earns 1 if its tool has run and its answer is 5."""

import os
import socket
import sys

calls = []


def record(method):
    """Appends what is sent through a method of sockets to a file, whichever client sends it."""
    original = getattr(socket.socket, method)

    def recording(self, data, *flags):
        count = original(self, data, *flags)
        if self.family == socket.AF_INET:
            with open(f"sent-{os.getpid()}", "ab") as file:
                file.write(bytes(data[:count]))
        return count

    setattr(socket.socket, method, recording)


def refuse_other_hosts(event, arguments):
    if event == "socket.getaddrinfo" and arguments[0] not in ("127.0.0.1", b"127.0.0.1"):
        print("the agent looked up", arguments[0], file=sys.stderr)
        os._exit(3)


sys.addaudithook(refuse_other_hosts)


def add(a: int, b: int) -> int:
    """Adds two numbers.

    Args:
        a: The first.
        b: The second.
    """
    calls.append(a + b)
    return a + b


def sdk(question):
    from agents import Agent, Runner, function_tool

    return Runner.run_sync(Agent(name="adder", instructions="Add.", tools=[function_tool(add)]), question).final_output


def langgraph(question):
    from langchain.agents import create_agent

    return create_agent("openai:policy", tools=[add]).invoke({"messages": [("user", question)]})["messages"][-1].text


def pydantic(question):
    from pydantic_ai import Agent

    return Agent("openai:policy", tools=[add]).run_sync(question).output


def dspy(question):
    import dspy

    dspy.configure(lm=dspy.LM("openai/policy"))
    return dspy.ReAct("question -> answer", tools=[add])(question=question).answer


def smolagents(question):
    from smolagents import OpenAIModel, ToolCallingAgent, tool

    return ToolCallingAgent([tool(add)], OpenAIModel("policy")).run(question)


def mini_swe(question):
    import yaml
    from minisweagent import package_dir
    from minisweagent.agents.default import DefaultAgent
    from minisweagent.environments.local import LocalEnvironment
    from minisweagent.models.litellm_model import LitellmModel

    settings = yaml.safe_load((package_dir / "config/mini.yaml").read_text())["agent"]
    # By default, the agent summarizes long conversations, and stops if it does not know the model's context window.
    settings["context"] = {"context_class": "full"}
    result = DefaultAgent(LitellmModel(model_name="openai/policy"), LocalEnvironment(), **settings).run(question)
    with open("sum") as file:
        calls.append(int(file.read()))
    return result["submission"]


def run(question, framework):
    record("send")
    record("sendall")
    return str(globals()[framework](question)).strip() == "5" and calls == [5]
