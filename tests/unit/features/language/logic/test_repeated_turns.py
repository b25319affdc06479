"""Messages of one role are joined, but never calls or their results."""

from agent.features.language.logic.repeated_turns import has_repeated_turns, joined_turns

PICTURE = {"type": "image_url", "image_url": {"url": "data:"}}


def said(role, content, **more):
    return {"role": role, "content": content, **more}


def test_texts_and_parts_of_one_role_become_one_message():
    given = [said("system", "a"), said("system", "b"), said("user", [PICTURE]), said("user", "c")]
    assert has_repeated_turns(given)
    assert joined_turns(given) == [said("system", "a\nb"), said("user", [PICTURE, {"type": "text", "text": "c"}])]


def test_calls_results_and_malformed_messages_stay():
    call = said("assistant", "", tool_calls=[{}])
    given = [call, call, said("tool", "a"), said("tool", "b"), 7, 7, said([], "a"), said("user", 1), said("user", 1)]
    assert not any(map(has_repeated_turns, (given, None, "aa")))
    assert joined_turns(given) == given
