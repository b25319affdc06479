/* Answers the ioctls of V4L2 for an ordinary file, which holds one YUYV frame of 64 x 48. For LD_PRELOAD. */
#include <errno.h>
#include <linux/videodev2.h>
#include <sys/syscall.h>
#include <unistd.h>

int ioctl(int fd, unsigned long request, void *argument) {
    static int frames;
    struct v4l2_buffer *buffer = argument;
    if (_IOC_TYPE(request) != 'V') return syscall(SYS_ioctl, fd, request, argument);
    switch ((unsigned)request) {
    case VIDIOC_QUERYCAP:
        ((struct v4l2_capability *)argument)->capabilities = V4L2_CAP_VIDEO_CAPTURE | V4L2_CAP_STREAMING;
        return 0;
    case VIDIOC_G_FMT:
    case VIDIOC_S_FMT:
        ((struct v4l2_format *)argument)->fmt.pix = (struct v4l2_pix_format){64, 48, V4L2_PIX_FMT_YUYV};
        return 0;
    case VIDIOC_G_STD:
        errno = ENODATA;
        return -1;
    case VIDIOC_REQBUFS:
        ((struct v4l2_requestbuffers *)argument)->count = 4;
        return 0;
    case VIDIOC_DQBUF:
        usleep(100000);
        buffer->index = frames++ % 4;
        buffer->timestamp.tv_sec = frames;
        /* fall through */
    case VIDIOC_QUERYBUF:
        buffer->length = buffer->bytesused = 64 * 48 * 2;
    }
    return 0;
}
