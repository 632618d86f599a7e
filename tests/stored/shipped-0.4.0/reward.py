def digits(response: str) -> int:
    return sum(character.isdigit() for character in response)
