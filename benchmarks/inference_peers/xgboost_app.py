"""XGBoost behind aiohttp, without any checks. Arguments: the model's file, a host and a port."""

import sys

import numpy as np
import orjson
import xgboost
from aiohttp import web

model = xgboost.Booster(model_file=sys.argv[1])
names = model.feature_names


async def ask(request: web.Request) -> web.Response:
    rows = orjson.loads(await request.read())
    table = np.array([[row[name] for name in names] for row in rows], np.float32)
    scores = model.inplace_predict(table, validate_features=False).tolist()
    answers = [{"class": int(score > 0.5), "probabilities": {"0": 1 - score, "1": score}} for score in scores]
    return web.Response(body=orjson.dumps(answers))


app = web.Application(client_max_size=1 << 26)
app.router.add_post("/v2/models/risk/ask", ask)
web.run_app(app, host=sys.argv[2], port=int(sys.argv[3]), access_log=None)
