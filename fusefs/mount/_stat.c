#define PY_SSIZE_T_CLEAN
#include "_stat.h"

#define SECTOR 512

/* The name is made once, and kept in key: a new one each time is not found in the cache of the type. */
static bool number_of(PyObject *attr, const char *name, PyObject **key, long long *number)
{
    PyObject *value = *key || (*key = PyUnicode_InternFromString(name)) ? PyObject_GetAttr(attr, *key) : NULL;
    if (!value)
        return false;
    *number = PyLong_AsLongLong(value);
    Py_DECREF(value);
    return *number != -1 || !PyErr_Occurred();
}

static struct timespec time_of(long long ns)
{
    long long seconds = ns / 1000000000, rest = ns % 1000000000;
    if (rest < 0) {
        seconds--;
        rest += 1000000000;
    }
    return (struct timespec){.tv_sec = seconds, .tv_nsec = rest};
}

bool stat_of(PyObject *attr, long unit_bytes, struct stat *out)
{
    static const char *const names[] = {"ino", "mode", "nlink", "uid", "gid", "rdev", "size", "stored",
                                        "atime_ns", "mtime_ns", "ctime_ns"};
    enum { INO, MODE, NLINK, UID, GID, RDEV, SIZE, STORED, ATIME, MTIME, CTIME, FIELDS };
    static PyObject *keys[FIELDS];
    long long fields[FIELDS];

    for (int i = 0; i < FIELDS; i++)
        if (!number_of(attr, names[i], &keys[i], &fields[i]))
            return false;
    *out = (struct stat){
        .st_ino = (ino_t)fields[INO],
        .st_mode = (mode_t)fields[MODE],
        .st_nlink = (nlink_t)fields[NLINK],
        .st_uid = (uid_t)fields[UID],
        .st_gid = (gid_t)fields[GID],
        .st_rdev = (dev_t)fields[RDEV],
        .st_size = (off_t)fields[SIZE],
        .st_blksize = (blksize_t)unit_bytes,
        .st_blocks = (blkcnt_t)((fields[STORED] + SECTOR - 1) / SECTOR),
        .st_atim = time_of(fields[ATIME]),
        .st_mtim = time_of(fields[MTIME]),
        .st_ctim = time_of(fields[CTIME]),
    };
    if (!out->st_blocks && out->st_size && S_ISREG(out->st_mode))
        out->st_blocks = 1;
    return true;
}
