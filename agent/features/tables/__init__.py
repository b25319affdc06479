"""Models of tables from XGBoost, LightGBM, CatBoost and scikit-learn, and the folders that MLflow saves."""
