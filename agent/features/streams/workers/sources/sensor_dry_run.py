"""The rows that ``atoll source try`` shows: those of the source, and what each stream's model gets of them."""

import asyncio
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, Final

from agent.drivers.processes.gateway_client import GatewayClient
from agent.features.streams.logic.answers import TriedReadings, TriedRow, TriedStream
from agent.features.streams.logic.sensor_gaps import GapFiller
from agent.features.streams.logic.source_spec import SourceSpec
from agent.features.streams.logic.window_requests import model_row
from agent.features.streams.workers.sources.source import Reading
from agent.foundation.errors import AtollError, UsageError
from agent.logic.serving.model_signature import Signature, signature_of_metadata
from agent.wire.internal.calls import Caller

ROWS_SHOWN: Final = 20
METADATA_S_MAX: Final = 10.0


async def tried_rows(spec: SourceSpec, readings: Sequence[Reading], streams: list[dict[str, Any]]) -> TriedReadings:
    """Return the readings as the source and each stream have them. No model is run."""
    return TriedReadings(
        rows=[_make_row(reading, reading.values) for reading in readings],
        clock_problems={reading.device: reading.clock_problem for reading in readings if reading.clock_problem},
        streams=await asyncio.gather(*(_stream_rows(spec, readings, stream) for stream in streams)),
    )


def _make_row(reading: Reading, values: object) -> TriedRow:
    return TriedRow(at=round(reading.happened_at, 3), device=reading.device, values_=values)


async def _stream_rows(spec: SourceSpec, readings: Sequence[Reading], stream: dict[str, Any]) -> TriedStream:
    found = TriedStream(stream=stream["name"], model=stream["model"], rows=[], problem="")
    caller = Caller("source.try", residency=tuple(stream["residency"]), source=spec.name)
    try:
        with closing(GatewayClient(Path(stream["socket"]))) as client:
            answer = await asyncio.wait_for(client.metadata(stream["model"], caller), METADATA_S_MAX)
    except (AtollError, TimeoutError) as error:
        found.problem = str(error) or "the model does not respond"
        return found
    signature = signature_of_metadata(answer.body)
    gaps = GapFiller(stream["fields"], spec.mapping, stream["window"])
    found.rows = [_make_model_row(signature, gaps, reading) for reading in readings]
    return found


def _make_model_row(signature: Signature, gaps: GapFiller, reading: Reading) -> TriedRow:
    try:
        row = gaps.row(signature, reading.values, reading.device, reading.happened_at, is_early=reading.is_early)
        return _make_row(reading, model_row(signature, row, gaps.fields))
    except UsageError as error:
        return TriedRow(at=round(reading.happened_at, 3), device=reading.device, left_out=str(error))
