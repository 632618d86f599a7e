"""What a tracker holds of a run, read with its own package: tracked.py TRACKER RUN_DIRECTORY PROJECT

Prints the number of runs and of samples, the param `lr`, and every curve as pairs of iteration and value.
"""

import fcntl
import json
import os
import subprocess
import sys
from pathlib import Path

name, run, project = sys.argv[1:]
folder = Path(run, "trackers")


def curves_of(rows, axis):
    return {key: [[row[axis], row[key]] for row in rows if key in row] for key in set().union(*rows)}


def wandb():
    def inspect(*words):
        command = [sys.executable, "-m", "wandb", "leet", "inspect", "--json", *words]
        return subprocess.check_output(command)

    starts = sorted(folder.glob("wandb/offline-run-*"))
    summaries = [json.loads(inspect("--summary", start)) for start in starts]
    records = [json.loads(line) for start in starts for line in inspect(start).splitlines()]
    rows = [record["history"]["item"] for record in records if "history" in record]
    samples = sum(row.get("rollouts/samples.nrows", 0) for row in rows)
    return len({s["run_id"] for s in summaries}), samples, summaries[0]["config"]["lr"], curves_of(rows, "iteration")


def mlflow():
    os.environ["MLFLOW_ALLOW_FILE_STORE"] = "true"
    from mlflow import MlflowClient
    from mlflow.artifacts import load_dict

    client = MlflowClient()
    runs = client.search_runs([client.get_experiment_by_name(project).experiment_id])
    info, data = runs[0].info, runs[0].data
    tables = [load_dict(f"{info.artifact_uri}/{file.path}") for file in client.list_artifacts(info.run_id, "samples")]
    curves = {key: [[m.step, m.value] for m in client.get_metric_history(info.run_id, key)] for key in data.metrics}
    return len(runs), sum(len(table["data"]) for table in tables), float(data.params["lr"]), curves


def tensorboard():
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
    from tensorboard.plugins.hparams import metadata

    events = EventAccumulator(str(folder / "tensorboard")).Reload()
    curves = {tag: [[e.step, e.value] for e in events.Scalars(tag)] for tag in events.Tags()["scalars"]}
    samples = sum(e.tensor_proto.tensor_shape.dim[0].size - 1 for e in events.Tensors("rollouts/samples"))
    content = events.PluginTagToContent("hparams")[metadata.SESSION_START_INFO_TAG]
    lr = metadata.parse_session_start_info_plugin_data(content).hparams["lr"].number_value
    return len({file.parent for file in folder.rglob("*tfevents*")}), samples, lr, curves


def trackio():
    from trackio.sqlite_storage import SQLiteStorage

    runs = SQLiteStorage.get_runs(project)
    rows = SQLiteStorage.get_logs(project, runs[0])
    samples = sum(len(row["rollouts/samples"]["_value"]) for row in rows if "rollouts/samples" in row)
    return len(runs), samples, SQLiteStorage.get_run_config(project, runs[0])["lr"], curves_of(rows, "step")


with open(folder / f"{name}.log") as log:
    # A tracker that outlives its run holds this lock.
    fcntl.flock(log, fcntl.LOCK_EX)
    print(json.dumps(dict(zip(["runs", "samples", "lr", "curves"], globals()[name](), strict=True))))
