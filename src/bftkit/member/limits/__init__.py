"""What each of the other members may cost this one."""
