"""Images in IDX files, images in files of their own that are decoded on demand, and the boxes that YOLO and COCO give them."""
