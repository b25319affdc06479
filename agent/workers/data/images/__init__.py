"""Images in files, which are decoded when a job's code asks for them, and the boxes that YOLO and COCO give them."""
