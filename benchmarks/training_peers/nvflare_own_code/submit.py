"""Submits five rounds of FedAvg to a running NVFlare: ``submit.py KIT``, KIT the folder of the admin's keys."""

import sys

from nvflare.app_opt.pt.recipes.fedavg import FedAvgRecipe
from nvflare.recipe import ProdEnv
from server_rounds import Net, Rounds

recipe = FedAvgRecipe(
    name="cancer", min_clients=4, num_rounds=5, model=Net(), model_persistor=Rounds(), train_script="client.py"
)
recipe.execute(ProdEnv(startup_kit_location=sys.argv[1], username="admin@bench.test"))
