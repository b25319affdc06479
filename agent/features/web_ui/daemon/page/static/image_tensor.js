// Turns an image into the tensor that a model takes.

/** What the numbers of a pixel may be: value of the choice, words for it. */
export const PIXELS = [
  ["1", "0 to 1"],
  ["255", "0 to 255"],
  ["-1", "-1 to 1"],
  ["imagenet", "as for ImageNet"],
  ["inverse", "1 to 0 (dark on light paper)"],
];
const MEAN = [0.485, 0.456, 0.406]; // torchvision's models, in the order red, green, blue
const DEVIATION = [0.229, 0.224, 0.225];
const FREE_SIDE = 224; // for models that take any size
const ARRAYS = { FP32: Float32Array, FP64: Float64Array, UINT8: Uint8Array, INT32: Int32Array, INT64: BigInt64Array };

/** Width, height and channels if a tensor can be one image; else null. */
export function imageShape({ datatype, shape }) {
  if (!(datatype in ARRAYS)) return null;
  const sizes = shape.slice(1);
  const isChannels = (size) => size === 1 || size === 3;
  const side = (size) => (size < 0 ? FREE_SIDE : size);
  const isSide = (size) => size < 0 || size >= 8;
  if (shape.length === 4 && isChannels(sizes[0]) && isSide(sizes[1]) && isSide(sizes[2])) {
    return { channels: sizes[0], height: side(sizes[1]), width: side(sizes[2]), order: "first" };
  }
  if (shape.length === 4 && isChannels(sizes[2]) && isSide(sizes[0]) && isSide(sizes[1])) {
    return { channels: sizes[2], height: side(sizes[0]), width: side(sizes[1]), order: "last" };
  }
  if (shape.length === 3 && sizes.every((size) => size >= 8)) return { channels: 1, height: sizes[0], width: sizes[1], order: "none" };
  const root = Math.sqrt(sizes[0]);
  if (shape.length === 2 && Number.isInteger(root) && root >= 8) return { channels: 1, height: root, width: root, order: "flat" };
  return null;
}

/** Draws a file's image over the whole canvas, cut to its proportions. */
export async function scaled(file, canvas) {
  const image = await createImageBitmap(file);
  const scale = Math.max(canvas.width / image.width, canvas.height / image.height);
  const [width, height] = [image.width * scale, image.height * scale];
  const paper = canvas.getContext("2d");
  paper.fillRect(0, 0, canvas.width, canvas.height); // an image may be transparent
  paper.imageSmoothingQuality = "high";
  paper.drawImage(image, (canvas.width - width) / 2, (canvas.height - height) / 2, width, height);
  image.close();
}

/** `pixels`: red, green, blue and opacity of each, as a canvas has them. Returns {shape, data}. */
export function tensorOf(pixels, { channels, width, height, order }, scale, datatype) {
  const values = new ARRAYS[datatype](width * height * channels);
  const convert = datatype === "INT64" ? (value) => BigInt(Math.round(value)) : (value) => value;
  for (let at = 0; at < width * height; at += 1) {
    const [red, green, blue] = [pixels[4 * at], pixels[4 * at + 1], pixels[4 * at + 2]];
    const colours = channels === 1 ? [0.299 * red + 0.587 * green + 0.114 * blue] : [red, green, blue];
    colours.forEach((colour, channel) => {
      const place = order === "first" ? channel * width * height + at : at * channels + channel;
      values[place] = convert(scaledPixel(colour, channel, scale));
    });
  }
  const shapes = { first: [1, channels, height, width], last: [1, height, width, channels], none: [1, height, width], flat: [1, width * height] };
  return { shape: shapes[order], data: values };
}

function scaledPixel(colour, channel, scale) {
  if (scale === "255") return colour;
  if (scale === "-1") return colour / 127.5 - 1;
  if (scale === "inverse") return 1 - colour / 255;
  if (scale === "imagenet") return (colour / 255 - MEAN[channel]) / DEVIATION[channel];
  return colour / 255;
}
