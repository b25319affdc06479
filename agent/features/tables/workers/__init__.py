"""Models of XGBoost, LightGBM, CatBoost and scikit-learn, which take rows by column name.

The library's answers are the truth. ``layout`` says how a site calls the library, ``conversion`` writes an ONNX file,
and ``decision`` takes that file only if it answers the same.
"""
