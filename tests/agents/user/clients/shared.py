"""A client that is created on import, in a namespace package."""

import openai

client = openai.OpenAI()
