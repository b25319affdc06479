"""The format of IDX files, images that are decoded on demand, and the boxes that YOLO and COCO give them."""
