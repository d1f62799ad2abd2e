"""A deterministic embedding without a model."""

import random

# The size of the embeddings in `langchain-tests`.
DIMENSIONS = 6
_TOPICS = {"tea": 0, "coffee": 0, "drink": 0, "train": 1, "bus": 1, "travel": 1, "cat": 2}


def embed(text: str) -> list[float]:
    """Returns one axis per topic that the text mentions, plus noise that is seeded by the text."""
    rng = random.Random(text)
    vector = [rng.uniform(-0.1, 0.1) for _ in range(DIMENSIONS)]
    for word in text.lower().split():
        if word in _TOPICS:
            vector[_TOPICS[word]] += 1
    return vector
