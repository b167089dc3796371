"""Finds a failing service through `clusterctl mcp`, proposes a rollback, and waits for the approval.

The arguments are the command line of the server.
"""

import asyncio
import json
import sys

from mcp import Client, StdioServerParameters


async def main():
    async with Client(StdioServerParameters(command=sys.argv[1], args=sys.argv[2:])) as client:

        async def call(tool, **arguments):
            result = await client.call_tool(tool, arguments)
            assert not result.is_error, result
            text = result.content[0].text
            assert len(text) <= 32 * 1024 and "hunter2" not in text, text
            return json.loads(text)

        tools = (await client.list_tools()).tools
        assert [tool.name for tool in tools if not tool.annotations.read_only_hint] == ["propose"]
        services = (await call("overview"))["services"]
        (name,) = [service["name"] for service in services if "paused" in json.dumps(service["rollout"])]
        assert "cannot open the database" in json.dumps(await call("logs", service=name))
        for tool in ["inspect", "explain", "events"]:
            assert name in json.dumps(await call(tool, service=name))
        assert (await client.call_tool("inspect", {"service": name, "context": "admin"})).is_error
        misspelt = await client.call_tool("events", {"service": "apj"})
        assert misspelt.is_error and "E0102" in misspelt.content[0].text, misspelt
        assert (await call("logs", service=name, search="no such line", last_minutes=5))["lines"] == []
        assert (await call("inspect", service=name))["revisions"][0]["changes"][0]["field"] == "container.env.MODE"
        assert [(await call(tool))[tool] for tool in ["routes", "volumes"]] == [[], []]
        assert name in json.dumps(await call("usage"))

        proposal = await call("propose", service=name, rollback_to=0, reason="revision 2 exits")
        number = proposal["number"]
        assert not proposal["obstacle"], proposal
        for _ in range(600):
            if (await call("proposal", number=number))["status"] == "approved":
                return
            await asyncio.sleep(0.5)
        sys.exit("the proposal was not approved")


asyncio.run(main())
