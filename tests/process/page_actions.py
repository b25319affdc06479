"""Uses the dialogs of the web UI's actions as a person does."""

import json

from chromium import FRAMES, Chromium

DIALOG = "document.querySelector('dialog.action')"
SUBMIT = "dialog.action [type=submit]"
TABS_MAX = 100


async def begin(browser: Chromium, address: str, action: str, **fields: str | bool) -> None:
    """Open the view, press the action's button, fill in its form, and submit that."""
    await browser.run(f"location.hash = {json.dumps(address)}; {FRAMES}")
    await browser.click(f"[data-action={json.dumps(action)}]")
    for name, value in fields.items():
        field = f"{DIALOG}.querySelector('[name={name}]')"
        await browser.run(f"{field}.{'checked' if isinstance(value, bool) else 'value'} = {json.dumps(value)}")
        await browser.run(f"{field}.dispatchEvent(new Event('input', {{bubbles: true}}))")
    await browser.click(SUBMIT)


async def finish(browser: Chromium, expect: str = "done") -> str:
    """Confirm warnings until the dialog is in the expected state, and close it; returns all that it has said."""
    text = ""
    while True:
        state = await browser.until(f"{DIALOG}.dataset.state.replace('running', '')")
        text += await browser.run(f"{DIALOG}.innerText") + "\n"
        if state == expect:
            break
        assert state == "warned", text
        await browser.click(SUBMIT)
    await browser.click("dialog.action .close")
    await browser.until(f"!{DIALOG}")
    return text


async def act(browser: Chromium, address: str, action: str, expect: str = "done", **fields: str | bool) -> str:
    """``begin`` and ``finish``; the browser must have the admin's key already."""
    await begin(browser, address, action, **fields)
    return await finish(browser, expect)


async def tab_to(browser: Chromium, selector: str) -> None:
    """Move the focus to the element with the keyboard."""
    await browser.until(f"!!document.querySelector({json.dumps(selector)})")
    for _ in range(TABS_MAX):
        if await browser.run(f"document.activeElement.matches({json.dumps(selector)})"):
            return
        await browser.press("Tab")
    raise AssertionError(f"the keyboard does not reach {selector}")


async def shown_commands(browser: Chromium) -> list[str]:
    """The commands that the open dialog says it equals."""
    return (await browser.run(f"{DIALOG}.querySelector('.equals pre').textContent")).splitlines()
