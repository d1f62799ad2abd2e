"""Writes the same 4 rows as pandas, Polars, DuckDB and Excel do with their default options.

The files are committed, so that the tests need none of these programs. To write them again, run:

    pip install duckdb openpyxl pandas polars pyarrow
    python generate.py
"""

import os
import shutil
from pathlib import Path

import duckdb
import numpy as np
import pandas as pd
import polars as pl

VECTORS = np.array([[1, 0, 0, 0.5], [0, 1, 0, -0.5], [0, 0, 1, 0.25], [1, 1, 0, 0]], "f4")
COLUMNS = {
    "id": ["a", "b", "c", "d"],
    "text": ["café, crème; tea", 'a "large"\nseaweed', "coral", "reef"],
    "lang": ["fr", "en", "en", "en/us"],
    "price": [1.5, None, 2.5, 3.5],
    "stocked": [True, False, True, False],
    "tags": [["x", "y z"], [], ["it's"], ["x"]],
    "metadata": [{"page": page, "draft": False} for page in range(4)],
    "created_at": [pd.Timestamp("2024-05-06 12:00").to_pydatetime()] * 4,
    "embedding": VECTORS.tolist(),
}


def write_pandas() -> None:
    frame = pd.DataFrame(COLUMNS)
    frame.to_csv("pandas.csv")
    frame.to_csv("pandas.csv.gz")
    frame.to_json("pandas-columns.json")
    frame.to_json("pandas-records.json", orient="records")
    frame.to_json("pandas-split.json", orient="split")
    frame.to_json("pandas-index.json", orient="index")
    frame.to_json("pandas-table.json", orient="table", indent=2)
    frame.to_json("pandas.jsonl", orient="records", lines=True)
    frame.to_feather("pandas.feather")
    frame.to_excel("pandas.xlsx")
    # An index that is not a range becomes a column.
    frame.iloc[[3, 1, 0, 2]].to_parquet("pandas.parquet")
    frame.to_parquet("pandas-hive", partition_cols=["lang"], basename_template="part-{i}.parquet")
    # Spark adds these files.
    Path("pandas-hive/_SUCCESS").touch()
    Path("pandas-hive/lang=en/.part-0.parquet.crc").write_text("crc")

    # After `read_parquet`, each list is a NumPy array, which is printed without commas.
    pd.read_parquet("pandas.parquet").to_csv("pandas-arrays.csv")
    pd.DataFrame({"id": ["a"], "embedding": [np.ones(1536)]}).to_csv("pandas-abbreviated.csv")
    pd.DataFrame(VECTORS).to_csv("pandas-matrix.csv")
    pd.DataFrame(VECTORS).to_parquet("pandas-matrix.parquet")
    # The array of a data frame is in Fortran order.
    np.save("pandas-matrix.npy", pd.DataFrame(dict(enumerate(VECTORS.T))).to_numpy())


def write_polars() -> None:
    frame = pl.DataFrame(COLUMNS).cast({"embedding": pl.Array(pl.Float32, 4)})
    frame.write_parquet("polars.parquet")
    frame.write_parquet("polars-hive", partition_by="lang")
    frame.write_json("polars.json")
    frame.write_ndjson("polars.jsonl")
    frame.write_ipc("polars.arrow")
    # Polars cannot write lists to CSV.
    flat = frame.select("id", pl.col("embedding").arr.to_struct([f"dim_{i}" for i in range(4)]))
    flat.unnest("embedding").write_csv("polars-matrix.csv")


def write_duckdb() -> None:
    duckdb.register("source", pl.DataFrame(COLUMNS))
    rows = "(select * replace (embedding::float[4] as embedding) from source)"
    for name in ("duckdb.csv", "duckdb.csv.zst", "duckdb.json", "duckdb.parquet"):
        duckdb.sql(f"copy {rows} to '{name}'")
    duckdb.sql(f"copy {rows} to 'duckdb-array.json' (array true)")
    duckdb.sql(f"copy {rows} to 'duckdb-hive' (format parquet, partition_by (lang))")


def write_excel() -> None:
    """Follows Excel's conventions for "CSV UTF-8" in a German locale, and for "CSV"."""
    frame = pd.DataFrame(COLUMNS).drop(columns=["tags", "metadata", "created_at"])
    frame["stocked"] = frame["stocked"].map({True: "TRUE", False: "FALSE"})
    options = {"index": False, "lineterminator": "\r\n"}
    frame.to_csv("excel-utf8.csv", sep=";", decimal=",", encoding="utf-8-sig", **options)
    frame.to_csv("excel-ansi.csv", encoding="cp1252", **options)


os.chdir(Path(__file__).parent)
for directory in Path().glob("*-hive"):
    shutil.rmtree(directory)
write_pandas()
write_polars()
write_duckdb()
write_excel()
