"""Converts models of XGBoost, LightGBM and scikit-learn to ONNX files that take rows by column name."""
